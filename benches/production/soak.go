package main

// A long run of Kubernetes' traffic with all background work, in which members are killed.

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func (r *run) soakDir(name string) string { return filepath.Join(r.file(sharedDir), name) }

func (r *run) soakFlags(m *member) []string {
	if r.settings["sample"] == 0 || !m.isQuorate() {
		return nil
	}
	check(os.MkdirAll(r.soakDir("audit"), 0o700))
	return []string{"--backup-to=file://" + r.soakDir("backup"), fmt.Sprintf("--backup-retention=%ds", r.settings["retention"]),
		"--audit-log=" + filepath.Join(r.soakDir("audit"), m.name+".log"), fmt.Sprintf("--scrub-interval=%ds", r.settings["scrub"])}
}

func soak(r *run) {
	f := r.newFaults()
	t := r.newKube(r.settings["pods"]).newTraffic()
	stop := r.background(func(window context.Context) { t.send(window, r.fixedRate) })
	defer stop()
	samples := newSampler(r)
	leases := []*eventLease{t.eventLease.Load()}
	every, interval := time.Duration(r.settings["every"])*time.Second, time.Duration(r.settings["sample"])*time.Second
	kills, leaderKills := 0, 0
	for {
		elapsed := time.Since(samples.began)
		if elapsed >= r.duration() || elapsed < time.Duration(kills+1)*every {
			samples.take(nil)
		} else {
			// The first member is never killed, so that a slow leak shows. It would lead for good
			// unless the leadership were moved.
			victims := len(r.members) - 1
			victim := 1 + kills%victims
			if kills/victims%2 == 0 {
				f.moveLeader(victim)
			}
			if kills++; f.leader() == victim {
				leaderKills++
			}
			samples.take(r.members[victim])
			f.saveCounters(r.members[victim])
			f.kill(r.members[victim], func() { r.wait(3 * time.Second) })
			f.revive(victim)
			f.verifyWrites(t.kube, leases)
			leases = t.rotateLeases(leases)
			fmt.Fprintf(os.Stderr, "  %.0f s: %d kills, %.0f writes, %d errors\n", elapsed.Seconds(), kills, t.writes.succeeded(), r.snapshot().errorCount())
		}
		if elapsed >= r.duration() {
			break
		}
		r.wait(interval - time.Since(samples.began)%interval)
	}
	stop()
	f.verifyWrites(t.kube, leases)

	lost, scrubs := 0, 0
	for text, times := range r.snapshot().Errors {
		if strings.Contains(text, errLost.Error()) {
			lost += times
		}
	}
	for _, m := range r.members {
		scrubs += strings.Count(string(must(os.ReadFile(m.log))), "finished scrub")
	}
	r.report("kills", float64(kills))
	r.report("kills of a leader", float64(leaderKills))
	r.report("acknowledged writes", t.writes.succeeded())
	r.report("findings of a lost write", float64(lost))
	r.report("failed writes", float64(t.writes.errors))
	r.report("finished scrubs", float64(scrubs))
	f.reportCounters()
	t.reportLatency()
	samples.reportPeaks()
}

// verifyWrites checks that every member has the writes that were acknowledged before this call.
// An overwrite hides no loss, because its compare-and-swap has checked the write before it.
func (f *faults) verifyWrites(k *kube, leases []*eventLease) {
	var events []string
	for _, lease := range leases {
		events = append(events, lease.events.acknowledged()...)
	}
	f.verifyKeys(k.events.prefix, events)
	for _, s := range []*resource{k.leases, k.pods} {
		for i, m := range f.members {
			missing := map[string]int64{}
			for object := range s.revisions {
				missing[key(s.prefix, object)] = s.revisions[object].Load()
			}
			for _, kv := range f.get(f.admins[i], s.prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly()).Kvs {
				if kv.ModRevision >= missing[string(kv.Key)] {
					delete(missing, string(kv.Key))
				}
			}
			f.countErrors(fmt.Sprintf("%v on %s, in %s", errLost, m.name, s.prefix), len(missing))
		}
	}
}

// rotateLeases starts a new lease and revokes all but the one before it, so the data stops growing.
func (k *kube) rotateLeases(leases []*eventLease) []*eventLease {
	k.newEventLease()
	for _, old := range leases[:len(leases)-1] {
		k.retry("revoke a lease", func(ctx context.Context) error {
			if _, err := k.events.client().Revoke(ctx, old.id); err != rpctypes.ErrLeaseNotFound {
				return err
			}
			return nil // an earlier attempt took effect
		})
	}
	return []*eventLease{leases[len(leases)-1], k.eventLease.Load()}
}
