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
func plain(r *run, warmUp bool, op func(key string) clientv3.Op) {
	keys := r.settings["keys"]
	r.fill(data, keys, 256)
	client, calls := r.pool("client"), &series{name: "request", timeout: 10 * time.Second}
	time.Sleep(settleTime)
	if warmUp { // Otherwise most reads of a short run would be a member's first read of their key.
		for i := range r.members {
			c := r.admin(i)
			inParallel(keys, 200, func(k int) error { return errOf(c.Get(r.ctx, key(data, k), clientv3.WithSerializable())) })
		}
	}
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
	plain(r, false, func(key string) clientv3.Op { return clientv3.OpPut(key, value(256)) })
}

func plainGet(r *run) {
	plain(r, true, func(key string) clientv3.Op { return clientv3.OpGet(key) })
}

// rest is a cluster with next to nothing to do, as on a small machine with a flash card.
func rest(r *run) {
	keys, bytes := r.settings["keys"], r.settings["bytes"]
	r.fill(data, keys, bytes)
	client, puts := r.pool("client"), &series{name: "put", timeout: 10 * time.Second}
	time.Sleep(settleTime)
	before, flushes, wakeUps := r.deviceMiB(), r.deviceFlushes(), r.countWakeUps()
	cpu := r.measure(func() {
		r.openLoop(r.window(), puts, float64(r.settings["rate"]), func(ctx context.Context, i int) error {
			return errOf(client(i).Put(ctx, key(data, i%keys), value(bytes)))
		})
	})
	memberSeconds := r.duration().Seconds() * float64(len(r.members))
	r.report("millicores per member", cpu*1000/memberSeconds)
	r.report("wake-ups per member and second", wakeUps()/memberSeconds)
	if flushes > 0 {
		r.report("flushes per member and second", (r.deviceFlushes()-flushes)/memberSeconds)
	}
	if before > 0 {
		r.report("written to disk, KiB per member and second", (r.deviceMiB()-before)*1024/memberSeconds)
	}
	r.percentiles(puts, 50, 99)
}

func history(r *run) {
	r.fill(data, r.settings["keys"], 256)
	r.report("anonymous MiB before the overwrites", float64(r.members[0].proc("status", "RssAnon:"))/1024)
	r.measure(func() {
		for range r.settings["rounds"] {
			r.fill(data, r.settings["keys"], 256)
		}
	})
	r.readCosts("with history", data, r.settings["keys"])
}

func listCosts(r *run) {
	r.measure(func() {
		r.fill("/few/", 100_000, 64)
		r.fill("/many/", 1_000_000, 64)
	})
	r.readCosts("100,000 keys", "/few/", 100_000)
	r.readCosts("1 M keys", "/many/", 1_000_000)
}

// readCosts reports the CPU time of a count and of a first page. Later pages of a list are read at a past revision.
func (r *run) readCosts(label, prefix string, keys int) {
	c := r.admin(0)
	cost := func(what string, options ...clientv3.OpOption) {
		options = append(options, clientv3.WithPrefix())
		read := func(ctx context.Context, _ int) error {
			reply, err := c.Get(ctx, prefix, options...)
			if err != nil {
				return err
			}
			return expect("keys", int(reply.Count), keys)
		}
		check(read(r.ctx, 0))
		r.awaitIdle(10 * time.Second)
		before, _ := r.usage()
		// With one call at a time, most of a quick call's CPU would be the wake-up of the server.
		window, stop := context.WithTimeout(r.ctx, time.Second)
		defer stop()
		s := &series{name: what, timeout: time.Minute}
		r.closedLoop(window, s, r.settings["n"], read)
		calls := s.succeeded()
		after, _ := r.usage()
		r.report(fmt.Sprintf("%s: %s, CPU us", label, what), (after-before)*1e6/calls)
		r.report(fmt.Sprintf("%s: %s, per CPU second", label, what), calls/(after-before))
	}
	cost("count", clientv3.WithCountOnly())
	cost("page", clientv3.WithLimit(500))

	// The past is 1,000 writes to these keys ago. One in ten creates or deletes a key.
	past := clientv3.WithRev(must(c.Get(r.ctx, "now")).Header.Revision)
	inParallel(1000, 50, func(i int) error {
		name := key(prefix, rand.IntN(keys))
		switch i % 20 {
		case 0:
			return errOf(c.Delete(r.ctx, name))
		case 1:
			name += "-new"
		}
		return errOf(c.Put(r.ctx, name, value(64)))
	})
	cost("count at a past revision", clientv3.WithCountOnly(), past)
	cost("page at a past revision", clientv3.WithLimit(500), past)
}
