package main

// What clients notice when one member fails.

import (
	"context"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The kinds of clients, by the members that they know.
const (
	ofAll    = "client of all"
	ofOthers = "clients of the others"
	ofStruck = "client of the struck member"
)

const beforeOutage = 2 * time.Second

func killLeader(r *run) {
	f := r.newFaults()
	f.outage(f.leader(), func(m *member) { f.kill(m, func() { r.wait(r.duration()) }) })
}

func freezeLeader(r *run) {
	f := r.newFaults()
	f.lastingOutage(f.leader(), func(m *member) { check(m.cmd.Process.Signal(syscall.SIGSTOP)) })
}

func cutLeader(r *run) {
	f := r.newFaults()
	f.lastingOutage(f.leader(), r.cutOff.Store)
}

func cutFollower(r *run) {
	f := r.newFaults()
	f.lastingOutage((f.leader()+1)%len(r.members), r.cutOff.Store)
}

func slowLeaderDisk(r *run) {
	f := r.newFaults()
	f.lastingOutage(f.leader(), func(m *member) {
		r.spawn("strace", false, "strace", "-qq", "-f", "-o", os.DevNull, "-p", fmt.Sprint(m.cmd.Process.Pid),
			"-e", "trace=fsync,fdatasync", "-e", fmt.Sprint("inject=fsync,fdatasync:delay_enter=", 1000*r.settings["delay"]))
	})
}

func restartAll(r *run) {
	f := r.newFaults()
	f.observe([]observer{{ofAll, f.clientOf(r.members)}}, func() {
		for i := range r.members {
			f.restart(i)
		}
	})
}

func (f *faults) lastingOutage(victim int, begin func(*member)) {
	f.outage(victim, func(m *member) {
		f.strike(m, func() { begin(m) })
		f.wait(f.duration())
	})
}

func (f *faults) outage(victim int, event func(*member)) {
	struck, others := f.members[victim], slices.Delete(slices.Clone(f.members), victim, victim+1)
	observers := []observer{{ofAll, f.clientOf(f.members)}, {ofStruck, f.clientOf([]*member{struck})}}
	for _, m := range others {
		observers = append(observers, observer{ofOthers, f.clientOf([]*member{m})})
	}
	reportLeaderChanges, leader := f.countLeaderChanges(others), f.leader()
	f.observe(observers, func() {
		if f.leader() != leader {
			panic("the leader changed before the fault: use a quieter machine")
		}
		event(struck)
	})
	reportLeaderChanges()
}

type observer struct {
	name   string
	client *clientv3.Client
}

// putAndGet has each client put and get at the scenario's rate.
func (f *faults) putAndGet(observers []observer) (stop func()) {
	return f.background(func(window context.Context) {
		atRate(window, float64(2*len(observers)*f.settings["rate"]), func(due time.Time, i int) {
			o, turn := observers[i%len(observers)], i/len(observers)
			// The order changes, or round robin over two members would send all puts to one.
			if name := key(data, turn/2%100); (turn+turn/2)%2 == 0 {
				f.call(record{client: o.name, kind: "put", due: due}, o.client, clientv3.OpPut(name, value(1000)))
			} else {
				f.call(record{client: o.name, kind: "get", due: due}, o.client, clientv3.OpGet(name))
			}
		})
	})
}

// observe records the clients' calls before and during the event.
func (f *faults) observe(observers []observer, event func()) {
	stop := f.putAndGet(observers)
	defer stop()
	f.wait(beforeOutage)
	event()
	began := f.strikes[0].from
	length := time.Since(began)
	for _, o := range observers {
		if o.name == ofStruck && slices.ContainsFunc(f.members, (*member).hasEnded) {
			o.client.Close() // its calls would only wait for their deadline
		}
	}
	stop()
	// The client of the struck member only adds its load here. The scenarios of disk.go measure it.
	f.records = where(f.records, func(c record) bool { return c.client != ofStruck })
	f.reportOutage(f.reportOpenCalls(), began, length)
}
