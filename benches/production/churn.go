package main

// Overwrites of small keys under a periodic compaction, measured in the steady state.

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const churnPrefix = "/churn/lease/" // makes keys of 40 bytes

func (r *run) churnFlags() []string {
	if r.settings["compact"] == 0 {
		return nil
	}
	return []string{"--auto-compaction-mode=periodic", fmt.Sprintf("--auto-compaction-retention=%ds", r.settings["retention"])}
}

// storeSamples follows the first member's database.
type storeSamples struct {
	compactRevision float64
	compactions     int
	size, inUse     []float64 // MB
}

func (s *storeSamples) add(m metrics) {
	revision := m.need("etcd_debugging_mvcc_compact_revision")
	if s.size != nil && revision > s.compactRevision {
		s.compactions++
	}
	s.compactRevision = revision
	s.size = append(s.size, m.need("etcd_mvcc_db_total_size_in_bytes")/1e6)
	s.inUse = append(s.inUse, m.need("etcd_mvcc_db_total_size_in_use_in_bytes")/1e6)
}

func churn(r *run) {
	r.fill(churnPrefix, r.settings["keys"], r.settings["bytes"])
	pool := r.pool("client")
	var clients []pb.KVClient
	for i := range r.settings["n"] {
		clients = append(clients, pb.NewKVClient(pool(i).ActiveConnection()))
	}
	var fromDue, fromSent *series
	var store storeSamples
	// Each period has a new schedule, so that a backlog of the warm-up is not measured.
	period := func(isOver func(elapsed time.Duration) bool) (seconds float64) {
		fromDue, fromSent, store = &series{name: "put"}, &series{name: "put, from when it was sent,"}, storeSamples{}
		began := time.Now()
		stop := r.background(func(window context.Context) { r.overwrite(window, clients, fromDue, fromSent) })
		defer stop()
		for store.add(r.scrape(r.members[0])); !isOver(time.Since(began)); store.add(r.scrape(r.members[0])) {
			r.wait(time.Second - time.Since(began)%time.Second)
		}
		return time.Since(began).Seconds()
	}
	period(func(elapsed time.Duration) bool {
		if r.settings["compact"] == 0 {
			return int(elapsed.Seconds()) >= r.settings["warmup"]*r.settings["retention"]
		}
		return store.compactions >= r.settings["warmup"]
	})

	var seconds float64
	_, before := r.usage()
	cpu := r.measure(func() { seconds = period(func(elapsed time.Duration) bool { return elapsed >= r.duration() }) })
	_, after := r.usage()
	puts, bytes := fromDue.succeeded(), (after-before)*(1<<20)
	r.report("puts per second", puts/seconds)
	r.report("compactions begun", float64(store.compactions))
	if after > 0 {
		r.report("written to disk, MB per second", bytes/1e6/seconds)
		r.report("written to disk, bytes per put", bytes/puts)
	}
	r.report("database MB, largest", slices.Max(store.size))
	r.report("database MB, median", summarize(store.size).median)
	r.report("database MB in use, median", summarize(store.inUse).median)
	r.report("server CPU cores", cpu/seconds)
	r.reportCost(cpu, puts)
	r.percentiles(fromDue, 50, 99, 100)
	r.percentiles(fromSent, 99)
}

// overwrite puts at the scenario's rate, with one goroutine for each client. A goroutine and two
// timers for each call, as in openLoop, would take too much CPU from the server.
func (r *run) overwrite(window context.Context, clients []pb.KVClient, fromDue, fromSent *series) {
	keys, bytes, rate := r.settings["keys"], r.settings["bytes"], r.settings["rate"]
	schedule := make(chan time.Time)
	var workers sync.WaitGroup
	for _, c := range clients {
		workers.Go(func() {
			for due := range schedule {
				sent := time.Now()
				_, err := c.Put(r.ctx, &pb.PutRequest{Key: []byte(key(churnPrefix, rand.IntN(keys))), Value: []byte(value(bytes))})
				fromDue.add(time.Since(due), err)
				fromSent.add(time.Since(sent), err)
				if err != nil && r.ctx.Err() == nil {
					r.countError("put failed: %.140v", err)
				}
			}
		})
	}
	for i, began := 0, time.Now(); window.Err() == nil; i++ {
		due := began.Add(time.Duration(i*1000/rate) * time.Millisecond)
		time.Sleep(time.Until(due))
		schedule <- due
	}
	close(schedule)
	workers.Wait()
}
