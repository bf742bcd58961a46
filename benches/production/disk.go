package main

// What the client of one member notices when that member's disk is slow or hangs.

import (
	"fmt"
	"slices"
	"time"
)

// When all disks are struck, the clients differ by the role that their member had at first.
const (
	ofLeader    = "client of the leader"
	ofFollowers = "clients of the followers"
)

const (
	diskWarmUp = 3 * time.Second
	afterHang  = 2 * time.Second // in which the member catches up
)

func slowFollowerSyncs(r *run) {
	f := r.newFaults()
	f.slowSyncs(f.members[(f.leader()+1)%len(f.members)])
}

func slowLeaderSyncs(r *run) {
	f := r.newFaults()
	f.slowSyncs(f.members[f.leader()])
}

func (f *faults) slowSyncs(struck *member) {
	f.diskFault(f.clientsAround(struck, ofStruck, ofOthers), func() {
		struck.syncs.delay.Store(int64(f.milliseconds("sync")))
		f.wait(f.duration())
	})
	if struck.syncs.delayed.Load() == 0 {
		panic("the struck member made no fsync or fdatasync, so there was no fault")
	}
	f.report("delayed fsyncs", float64(struck.syncs.delayed.Load()))
}

func hangFollowerDisk(r *run) {
	f := r.newFaults()
	struck := f.members[(f.leader()+1)%len(f.members)]
	f.diskFault(f.clientsAround(struck, ofStruck, ofOthers), func() {
		f.freezeVolume(struck, f.duration())
		f.wait(afterHang)
	})
}

// pauseAllDisks spreads the members' pauses evenly, so a quorum of disks always works.
func pauseAllDisks(r *run) {
	f := r.newFaults()
	step := time.Duration(f.settings["every"]) * time.Second / time.Duration(len(f.members))
	var longest time.Duration
	f.diskFault(f.clientsAround(f.members[f.leader()], ofLeader, ofFollowers), func() {
		began := time.Now()
		for turn := 0; time.Since(began) < f.duration(); turn++ {
			longest = max(longest, f.freezeVolume(f.members[turn%len(f.members)], f.milliseconds("stall")))
			f.wait(min(time.Duration(turn+1)*step, f.duration()) - time.Since(began))
		}
	})
	f.report("longest pause of a disk, ms", longest.Seconds()*1000)
}

func (r *run) milliseconds(setting string) time.Duration {
	return time.Duration(r.settings[setting]) * time.Millisecond
}

// clientsAround returns a client for each member. That of one has a name of its own.
func (f *faults) clientsAround(one *member, name, othersName string) []observer {
	observers := []observer{{name, f.clientOf([]*member{one})}}
	for _, m := range f.members {
		if m != one {
			observers = append(observers, observer{othersName, f.clientOf([]*member{m})})
		}
	}
	return observers
}

// diskFault compares the calls during the event with those of the scenario's seconds before it.
func (f *faults) diskFault(observers []observer, event func()) {
	reportLeaderChanges, leader := f.countLeaderChanges(f.members), f.leader()
	stop := f.putAndGet(observers)
	defer stop()
	f.wait(diskWarmUp + f.duration())
	if f.leader() != leader {
		panic("the leader changed before the fault: use a quieter machine")
	}
	began := time.Now()
	event()
	length := time.Since(began)
	stop()
	// The clients of the others add the writes that the struck member has to follow.
	for _, client := range []string{ofStruck, ofLeader, ofFollowers} {
		if slices.ContainsFunc(observers, func(o observer) bool { return o.name == client }) {
			f.reportDiskFault(client, f.records, began, length)
		}
	}
	reportLeaderChanges()
}

func (r *run) reportDiskFault(client string, all []record, began time.Time, length time.Duration) {
	own := where(all, func(c record) bool { return c.client == client && began.Sub(c.due) <= r.duration() })
	for _, kind := range []string{"put", "get"} {
		name, calls := client+", "+kind, where(own, func(c record) bool { return c.kind == kind })
		before := where(calls, func(c record) bool { return c.ended.Before(began) })
		compare := func(name string, during []record) {
			if len(before) == 0 || len(during) == 0 {
				return
			}
			r.reportCalls(name, during, 50, 99, 100)
			for _, p := range []int{50, 99} {
				r.report(fmt.Sprintf("%s: p%d / before", name, p), latencyMs(during, p)/latencyMs(before, p))
			}
		}
		r.reportCalls(name+", before", before, 50, 99)
		compare(name, where(calls, func(c record) bool { return !c.ended.Before(began) }))
		if r.settings["sync"] > 0 {
			compare(name+", after 1 s", where(calls, func(c record) bool { return c.due.Sub(began) >= time.Second }))
		}
	}
	for _, c := range own {
		if c.err != nil {
			r.countDisruption("%s, %s failed: %.140v", c.client, c.kind, c.err)
		}
	}
	r.result.latency = append(r.result.latency, longestCalls(client, own, began, length))
}
