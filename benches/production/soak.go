package main

// A long run of the traffic of cluster with all background work, in which members are killed.

import (
	"context"
	"errors"
	"fmt"
	"math/bits"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func (r *run) isSoak() bool { return r.settings["sample"] > 0 }

func (r *run) soakDir(name string) string { return filepath.Join(r.file(sharedDir), name) }

func (r *run) soakFlags(m *member) []string {
	if !r.isSoak() || !m.isQuorate() {
		return nil
	}
	check(os.MkdirAll(r.soakDir("audit"), 0o700))
	return []string{"--backup-to=file://" + r.soakDir("backup"), fmt.Sprintf("--backup-retention=%ds", r.settings["retention"]),
		"--audit-log=" + filepath.Join(r.soakDir("audit"), m.name+".log"), fmt.Sprintf("--scrub-interval=%ds", r.settings["scrub"]),
		// With the default sizes, the audit logs would grow for many hours.
		"--audit-log-maxsize=2", "--audit-log-maxbackup=2"}
}

func soak(r *run) {
	f := r.newFaults()
	p := r.newRetryingPlane()
	var exclude []func()
	for i := range r.members {
		exclude = append(exclude, p.admit(i))
	}
	stop := r.background(func(window context.Context) { p.send(window, p.atItsRate(p.request)) })
	defer func() {
		// Open requests are repeated for as long as the run lasts.
		if failure := recover(); failure != nil {
			r.cancel(fmt.Errorf("%v", failure))
		}
		stop()
	}()
	samples := newSampler(r)
	seconds := func(setting string) time.Duration { return time.Duration(r.settings[setting]) * time.Second }
	nextSample, nextExpiry := samples.began, samples.began.Add(seconds("ttl"))
	waitUntil := func(isDone func() bool) {
		for ; !isDone(); r.wait(250 * time.Millisecond) {
			if time.Now().After(nextSample) {
				samples.take(nil)
				nextSample = time.Now().Add(seconds("sample"))
			}
			if time.Now().After(nextExpiry) {
				p.expireEvents(f.admins[0])
				nextExpiry = time.Now().Add(seconds("ttl"))
			}
		}
	}
	var kills, leaderKills, longKills, snapshots int
	for {
		waitUntil(func() bool {
			return time.Since(samples.began) >= min(r.duration(), time.Duration(kills+1)*seconds("every"))
		})
		if time.Since(samples.began) >= r.duration() {
			break
		}
		i, shouldLead, isLong := planKill(kills, len(r.members))
		victim := r.members[i]
		if shouldLead {
			f.moveLeader(i)
		}
		if kills++; f.leader() == i {
			leaderKills++
		}
		samples.take(victim)
		f.saveCounters(victim)
		f.kill(victim, func() {
			exclude[i]()
			killed := time.Now()
			waitUntil(func() bool { return time.Since(killed) >= 3*time.Second })
			if isLong {
				longKills++
				index := f.raftIndex() + uint64(r.settings["behind"])
				waitUntil(func() bool { return f.raftIndex() >= index })
			}
		})
		f.revive(i)
		exclude[i] = p.admit(i)
		f.verifyWrites(p)
		snapshots += int(r.scrape(victim)["etcd_network_snapshot_receive_success"])
		if m := kills % len(r.members); r.members[m].volume != "" {
			f.defragmentWithoutRoom(m, waitUntil)
		}
		fmt.Fprintf(os.Stderr, "  %.0f s: %d kills, %d snapshots, %d writes, %d errors\n",
			time.Since(samples.began).Seconds(), kills, snapshots, p.acknowledged.Load(), r.snapshot().errorCount())
	}
	samples.take(nil)
	stop()
	live := f.verifyWrites(p)
	f.verifyHashes()
	p.awaitEvents()
	if longKills > 0 && snapshots == 0 {
		r.countError("no member has received a snapshot: raise behind above what the leader keeps of its log")
	}

	lost, scrubs, shrinks := 0, 0, 0
	for text, times := range r.snapshot().Errors {
		if strings.Contains(text, errLost.Error()) {
			lost += times
		}
	}
	for _, m := range r.members {
		log := string(must(os.ReadFile(m.log)))
		scrubs += strings.Count(log, "finished scrub")
		shrinks += strings.Count(log, "shrinking the files in place")
	}
	if kills > 0 && r.settings["disk"] > 0 && shrinks == 0 {
		r.countError("no member has shrunk its files in place: raise pods, and use redb or bbolt")
	}
	r.report("kills", float64(kills))
	r.report("kills of a leader", float64(leaderKills))
	r.report("kills that should need a snapshot", float64(longKills))
	r.report("snapshots received", float64(snapshots))
	r.report("acknowledged writes", float64(p.acknowledged.Load()))
	r.report("findings of a lost write", float64(lost))
	r.report("repeated calls", float64(p.repeated.Load()))
	r.report("writes found by reading again", float64(p.readBack.Load()))
	r.report("live objects at the end", float64(live))
	r.report("compactions", p.compactions.succeeded())
	r.report("finished scrubs", float64(scrubs))
	r.report("shrinks in place", float64(shrinks))
	f.reportCounters()
	p.reportCallsAndEvents()
	samples.reportPeaks()
}

// defragmentWithoutRoom keeps the volume of a member too full for a copy, until it has defragmented.
func (f *faults) defragmentWithoutRoom(i int, waitUntil func(isDone func() bool)) {
	m := f.members[i]
	other := must(os.Create(filepath.Join(m.volume, "other")))
	defer os.Remove(other.Name())
	defer other.Close()
	// The member frees its old WAL meanwhile, so the space is taken again and again.
	fillUntil := func(isDone func() bool) {
		waitUntil(func() bool {
			growToLeave(other, 24<<20)
			return isDone()
		})
	}
	began, ended := time.Now(), make(chan error, 1)
	fillUntil(func() bool { return time.Since(began) >= 10*time.Second })
	ctx, cancel := context.WithTimeout(f.ctx, 2*time.Minute)
	defer cancel()
	go func() { ended <- errOf(f.admins[i].Defragment(ctx, m.clientURL)) }()
	fillUntil(func() bool { return len(ended) > 0 })
	if err := <-ended; err != nil {
		f.countError("defragment %s: %v", m.name, err)
	}
}

// planKill never chooses the first member, so that a slow leak shows. That one would lead for good
// unless the leadership were moved. One of each two kills is long, in an order that gives both
// victims of a cluster of three long and short ones, as the leader and as a follower.
func planKill(kill, members int) (victim int, shouldLead, isLong bool) {
	victims := members - 1
	return 1 + kill%victims, kill/victims%2 == 0, bits.OnesCount(uint(kill))%2 == 0
}

// raftIndex is that of the member that is never killed.
func (f *faults) raftIndex() (index uint64) {
	f.retry("read the raft index", func(ctx context.Context) error {
		status, err := f.status(ctx, 0)
		index = status.GetRaftIndex()
		return err
	})
	return index
}

// verifyWrites checks that every member has the writes that were acknowledged before this call.
// It returns the number of objects on the last member.
func (f *faults) verifyWrites(p *retryingPlane) (live int) {
	for i, m := range f.members {
		live = 0
		for _, s := range p.stores {
			wrong := p.inventories[s].compare(func() (all []*mvccpb.KeyValue) {
				end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(s.prefix()))
				for from := s.prefix(); ; from = string(all[len(all)-1].Key) + "\x00" {
					page := f.get(f.admins[i], from, end, clientv3.WithLimit(500))
					if all, live = append(all, page.Kvs...), live+len(page.Kvs); !page.More {
						return all
					}
				}
			})
			if len(wrong) > 0 {
				f.countErrors(fmt.Sprintf("%v on %s, such as %s", errLost, m.name, slices.Min(wrong)), len(wrong))
			}
		}
	}
	return live
}

// verifyHashes compares the members' whole history, when nothing writes any more.
func (f *faults) verifyHashes() {
	revision := f.get(f.admins[0], "now").Header.Revision
	f.retry("hash the members", func(ctx context.Context) error {
		hashes, compactions := map[uint32][]string{}, map[int64]bool{}
		for i, m := range f.members {
			reply, err := pb.NewMaintenanceClient(f.admins[i].ActiveConnection()).HashKV(ctx, &pb.HashKVRequest{Revision: revision})
			if err != nil {
				return err
			}
			hashes[reply.Hash], compactions[reply.CompactRevision] = append(hashes[reply.Hash], m.name), true
		}
		if len(compactions) > 1 {
			return errors.New("they have compacted to different revisions")
		}
		if len(hashes) > 1 {
			f.countError("the members' hashes differ at revision %d: %v", revision, hashes)
		}
		f.report("distinct hashes of the members", float64(len(hashes)))
		return nil
	})
}
