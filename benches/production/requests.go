package main

// What single kinds of requests cost.

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// plain is the load of the usual benchmarks, but with mTLS and the official client.
func plain(r *run, op func(key string) clientv3.Op) {
	keys := r.settings["keys"]
	r.fill(data, keys, 256)
	client, calls := r.pool("client"), &series{name: "request", timeout: 10 * time.Second}
	time.Sleep(settleTime)
	cpu := r.measure(func() {
		r.closedLoop(r.window(), calls, r.settings["n"], func(ctx context.Context, i int) error {
			return errOf(client(i).Do(ctx, op(key(data, rand.IntN(keys)))))
		})
	})
	r.report("requests per second", calls.succeeded()/r.duration().Seconds())
	r.reportCost(cpu, calls.succeeded())
	r.percentiles(calls, 50, 99)
}

func plainPut(r *run) {
	plain(r, func(key string) clientv3.Op { return clientv3.OpPut(key, value(256)) })
}
func plainGet(r *run) { plain(r, func(key string) clientv3.Op { return clientv3.OpGet(key) }) }

func history(r *run) {
	r.fill(data, r.settings["keys"], 256)
	r.report("anonymous MiB before the overwrites", float64(r.members[0].proc("status", "RssAnon:"))/1024)
	r.measure(func() {
		for range r.settings["rounds"] {
			r.fill(data, r.settings["keys"], 256)
		}
	})
	r.readCosts("with history", data)
}

func listCosts(r *run) {
	r.measure(func() {
		r.fill("/few/", 100_000, 64)
		r.fill("/many/", 1_000_000, 64)
	})
	r.readCosts("100,000 keys", "/few/")
	r.readCosts("1 M keys", "/many/")
}

// readCosts reports the CPU time of a count and of a first page. Later pages of a list are read at a past revision.
func (r *run) readCosts(label, prefix string) {
	c := r.admin(0)
	past := must(c.Put(r.ctx, "/other", "")).Header.Revision - 1
	time.Sleep(2 * time.Second)
	cost := func(what string, options ...clientv3.OpOption) {
		before, _ := r.usage()
		calls := 0.0
		for began := time.Now(); time.Since(began) < time.Second; calls++ {
			must(c.Get(r.ctx, prefix, append(options, clientv3.WithPrefix())...))
		}
		after, _ := r.usage()
		r.report(fmt.Sprintf("%s: %s, CPU ms", label, what), (after-before)*1000/calls)
	}
	cost("count", clientv3.WithCountOnly())
	cost("page", clientv3.WithLimit(500))
	cost("page at a past revision", clientv3.WithLimit(500), clientv3.WithRev(past))
}
