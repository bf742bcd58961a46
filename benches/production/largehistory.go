package main

// A large store of generated pods, half of which is history.

import (
	"sync/atomic"
	"syscall"
	"time"
)

// largeHistory does not check the disk first, because a server may compress. The run still ends
// before the disk is full.
func largeHistory(r *run) {
	m, k := r.members[0], r.newKube(0)
	k.keepsHistory = true
	k.fillTwice()
	start := func(name string) { r.step(name, func() { r.start(m, "new"); k.checkPods(0) }) }
	load := func(name string) { r.phase(name, func() { k.load(r.fixedRate) }) }
	load("kube")
	m.stop(syscall.SIGTERM)
	start("start")
	m.stop(syscall.SIGTERM)
	evict(m.dir)
	start("cold start")
	load("cold kube")
	k.join()
	k.members[1].stop(syscall.SIGTERM)
	m.stop(syscall.SIGTERM)
	evict(m.dir)
	r.start(m, "new")
	c := r.admin(0)
	r.step("cold compaction", func() { r.compactAll(c) })
}

// fillTwice writes each pod twice, so that all values together have the scenario's size.
func (k *kube) fillTwice() {
	k.step("fill", func() {
		const samples = 1000
		c, bytes := k.admin(0), 0
		for i := range samples {
			bytes += len(k.pods.object(i))
		}
		txns := 1 + k.settings["mb"]*1e6/2/(bytes/samples*podsPerTxn)
		k.pods.revisions = make([]atomic.Int64, txns*podsPerTxn)
		for range 2 {
			k.putPods(c, txns, func(i int) int { return i })
		}
		k.report("pods", float64(len(k.pods.revisions)))
	})
	k.awaitIdle(time.Minute)
	k.phase("filled", func() {
		status := must(k.admin(0).Status(k.ctx, k.members[0].clientURL))
		k.report("database MB", float64(status.DbSize)/1e6)
		k.report("data directory MB", float64(diskBytes(k.members[0].dir))/1e6)
	})
	k.spreadLoad()
}
