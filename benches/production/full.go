package main

// What becomes of a cluster whose disks fill.

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A single put may fit into a disk that is still full, so writes are back only after this many.
const putsOfRecovery = 10

func fillDisks(r *run) {
	f := r.newFaults()
	// The first members have the small disks.
	leader := len(f.members) - 1
	if f.settings["leads"] > 0 {
		leader = 0
	}
	if f.leader() != leader {
		f.moveLeader(leader)
	}
	for _, m := range f.members {
		m.mayEnd.Store(true)
	}
	c := f.clientOf(f.members)
	written, isRefused := f.overwrite(c, f.duration(), 0)
	f.report("MB written", float64(written*f.settings["bytes"])/1e6)
	f.reportWhether("writes are refused with \"database space exceeded\"", isRefused)
	f.report("members that have exited", f.exited())

	f.repair("compact", func(ctx context.Context) error {
		now, err := c.Get(ctx, data)
		if err != nil {
			return err
		}
		return errOf(c.Compact(ctx, now.Header.Revision, clientv3.WithCompactPhysical()))
	})
	isBack := f.takesWrites(c)
	f.reportWhether("writes work after compact", isBack)
	if !isBack {
		for i, m := range f.members {
			if !m.hasEnded() {
				f.repair("defrag", func(ctx context.Context) error { return errOf(f.admins[i].Defragment(ctx, m.clientURL)) })
			}
		}
		f.repair("alarm disarm", func(ctx context.Context) error { return errOf(c.AlarmDisarm(ctx, &clientv3.AlarmMember{})) })
		isBack = f.takesWrites(c)
	}
	f.reportWhether("writes work at the latest after defrag and alarm disarm", isBack)
	f.report("members that have exited by the end", f.exited())
	for _, m := range f.members {
		if m.hasEnded() {
			f.countDisruption("%.300v", m.failure("member "+m.name))
		}
	}
}

// overwrite puts one key again and again, for at most length and, unless that is 0, enough successes.
// It ends early when no put has succeeded for the scenario's deadline.
func (f *faults) overwrite(c *clientv3.Client, length time.Duration, enough int) (written int, isRefused bool) {
	began := time.Now()
	for succeeded := began; time.Since(began) < length && time.Since(succeeded) < f.deadline() && (enough == 0 || written < enough); {
		err := f.call(record{}, c, clientv3.OpPut(key(data, 0), value(f.settings["bytes"])))
		if err == nil {
			written, succeeded = written+1, time.Now()
			continue
		}
		isRefused = isRefused || errors.Is(err, rpctypes.ErrNoSpace)
		f.countDisruption("put failed: %.140v", err)
		f.wait(100 * time.Millisecond)
	}
	return written, isRefused
}

func (f *faults) takesWrites(c *clientv3.Client) bool {
	written, _ := f.overwrite(c, 3*f.deadline(), putsOfRecovery)
	return written == putsOfRecovery
}

// repair makes a step of an operator once. Its failure is a result.
func (f *faults) repair(what string, do func(context.Context) error) {
	if 2*int(f.exited()) >= len(f.members) {
		return // without a quorum, it would only wait for its deadline
	}
	ctx, cancel := context.WithTimeout(f.ctx, 3*f.deadline())
	defer cancel()
	if err := do(ctx); err != nil {
		f.countDisruption("%s failed: %.140v", what, err)
	}
}

func (r *run) exited() (count float64) {
	for _, m := range r.members {
		if m.hasEnded() {
			count++
		}
	}
	return count
}

func (r *run) reportWhether(name string, isSo bool) {
	answer := 0.0
	if isSo {
		answer = 1
	}
	r.report(name+" (1 is yes)", answer)
}
