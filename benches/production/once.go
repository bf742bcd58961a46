package main

// Checks that leader kills and rolling restarts neither lose a write nor apply it twice.

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A ledger holds the keys of acknowledged writes, each of which was sent once.
type ledger struct {
	mu   sync.Mutex
	keys []string
}

func (l *ledger) add(key string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.keys = append(l.keys, key)
}

func (l *ledger) acknowledged() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.keys)
}

// compareKeys returns the acknowledged keys that are absent, and all keys whose version is not 1.
func compareKeys(acknowledged []string, stored []*mvccpb.KeyValue) (lost, repeated []string) {
	found := map[string]bool{}
	for _, kv := range stored {
		found[string(kv.Key)] = true
		if kv.Version != 1 {
			repeated = append(repeated, string(kv.Key))
		}
	}
	return slices.DeleteFunc(slices.Clone(acknowledged), func(key string) bool { return found[key] }), repeated
}

// verifyKeys reads from every member, and returns the counts of the worst.
func (f *faults) verifyKeys(prefix string, acknowledged []string) (mostLost, mostRepeated int) {
	for i, m := range f.members {
		lost, repeated := compareKeys(acknowledged, f.get(f.admins[i], prefix, clientv3.WithPrefix()).Kvs)
		if len(lost) > 0 {
			f.countErrors(fmt.Sprintf("%v on %s, such as %s", errLost, m.name, lost[0]), len(lost))
		}
		if len(repeated) > 0 {
			f.countErrors(fmt.Sprintf("a write was applied twice on %s, such as %s", m.name, repeated[0]), len(repeated))
		}
		mostLost, mostRepeated = max(mostLost, len(lost)), max(mostRepeated, len(repeated))
	}
	return mostLost, mostRepeated
}

func atMostOnce(r *run) {
	f := r.newFaults()
	// Members come back faster than gRPC's default backoff would notice.
	observers := []observer{{ofAll, f.clientOf(r.members, redial)}}
	for _, m := range r.members {
		observers = append(observers, observer{"client of " + m.name, f.clientOf([]*member{m}, redial)})
	}
	var puts ledger
	stop := r.background(func(window context.Context) {
		atRate(window, float64(r.settings["rate"]), func(due time.Time, i int) {
			o, name := observers[i%len(observers)], key(data, i)
			if f.call(record{client: o.name, kind: "put", due: due}, o.client, clientv3.OpPut(name, value(32))) == nil {
				puts.add(name)
			}
		})
	})
	defer stop()
	for len(puts.acknowledged()) < 10*len(observers) {
		r.wait(50 * time.Millisecond)
	}
	f.killLeaders()
	restartsBegan := time.Now()
	for round := range r.settings["restarts"] {
		for i, m := range r.members {
			f.saveCounters(m)
			f.restart(i)
		}
		printProgress(round+1, "rolling restarts")
	}
	stop()

	lost, repeated := f.verifyKeys(data, puts.acknowledged())
	r.report("acknowledged puts", float64(len(puts.acknowledged())))
	r.report("acknowledged keys that are lost", float64(lost))
	r.report("keys with a version above 1", float64(repeated))
	f.strikes = f.strikes[:r.settings["kills"]] // a planned stop has to answer its open calls
	others := f.reportOpenCalls()
	r.reportCalls("other puts during kills", where(others, func(c record) bool { return c.due.Before(restartsBegan) }), 100)
	r.reportCalls("puts during restarts", where(others, func(c record) bool { return !c.due.Before(restartsBegan) }), 100)
	f.reportCounters()
}

func (f *faults) killLeaders() {
	kills := make([]int, len(f.members))
	for round := range f.settings["kills"] {
		if strings.Contains(f.binary, ",") { // one kind of member might win every election
			f.moveLeader(round % len(f.members))
			f.pause()
		}
		i := f.leader()
		f.saveCounters(f.members[i])
		f.kill(f.members[i], func() { f.leader() })
		f.revive(i)
		kills[i]++
		printProgress(round+1, "kills")
	}
	for i, m := range f.members {
		f.report("kills of the leader "+m.name, float64(kills[i]))
	}
}

func printProgress(done int, what string) {
	if done%10 == 0 {
		fmt.Fprintf(os.Stderr, "  %d %s\n", done, what)
	}
}
