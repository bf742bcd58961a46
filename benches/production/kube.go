package main

// Three API servers of a Kubernetes cluster. Each talks to its own member, over a connection for each resource.

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const apiServers = 3

type resource struct {
	name, prefix string
	least, most  int // bytes of a value
	clients      [apiServers]*clientv3.Client
	revisions    []atomic.Int64
	turn         atomic.Int64
	stride       int // from one updated object to the next
}

type kube struct {
	*run
	leases, pods, events *resource
	eventLease           clientv3.LeaseID
	pagesMax             int          // if not 0, a list has so many pages, from a random pod on
	watched              atomic.Int64 // acknowledged writes that each API server has to see
}

func newResource(name string, objects, least, most int) *resource {
	return &resource{name: name, prefix: "/registry/" + name + "/", least: least, most: most, revisions: make([]atomic.Int64, objects), stride: 1}
}

// newKube creates the node leases, and so many pods.
func (r *run) newKube(pods int) *kube {
	k := &kube{run: r, leases: newResource("leases", r.settings["nodes"], 400, 600),
		pods: newResource("pods", pods, 4000, 20000), events: newResource("events", 0, 500, 900)}
	r.phase("", func() {
		k.connect()
		k.eventLease = must(r.admin(0).Grant(r.ctx, 3660)).ID
		for _, s := range []*resource{k.leases, k.pods} {
			inParallel(len(s.revisions), 100, func(int) error { return s.update(r.ctx) })
		}
	})
	return k
}

func (k *kube) connect() {
	for _, s := range []*resource{k.leases, k.pods, k.events} {
		for i := range s.clients {
			s.clients[i] = k.client(s.name, i%len(k.members))
		}
	}
}

func (s *resource) next() int { return int(s.turn.Add(1)) * s.stride % len(s.revisions) }

func (s *resource) client() *clientv3.Client { return s.clients[rand.IntN(apiServers)] }

// object begins with the time, from which watchers tell their lag.
func (s *resource) object() string {
	now := binary.BigEndian.AppendUint64(nil, uint64(time.Now().UnixNano()))
	return string(now) + value(s.least+rand.IntN(s.most-s.least))
}

// update writes the next object by compare-and-swap. One in 50 has a stale revision, reads, and tries again.
func (s *resource) update(ctx context.Context) error {
	i := s.next()
	name, revision := key(s.prefix, i), s.revisions[i].Load()
	if revision > 0 && rand.IntN(50) == 0 {
		revision--
	}
	for {
		reply, err := s.client().Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(name), "=", revision)).
			Then(clientv3.OpPut(name, s.object())).Else(clientv3.OpGet(name)).Commit()
		if err != nil {
			return err
		}
		if reply.Succeeded {
			s.revisions[i].Store(reply.Header.Revision)
			return nil
		}
		revision = reply.Responses[0].GetResponseRange().Kvs[0].ModRevision
	}
}

// write is a node lease, a pod or an event, as 5 : 2 : 1.
func (k *kube) write(ctx context.Context, _ int) error {
	s := k.leases
	switch rand.IntN(8) {
	case 0:
		name := key(k.events.prefix, int(k.events.turn.Add(1)))
		return errOf(k.events.client().Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(name), "=", 0)).
			Then(clientv3.OpPut(name, k.events.object(), clientv3.WithLease(k.eventLease))).Commit())
	case 1, 2:
		s = k.pods
	}
	err := s.update(ctx)
	if err == nil {
		k.watched.Add(1)
	}
	return err
}

func (k *kube) watch(ctx context.Context, s *resource, revision int64, lag *series) {
	for _, c := range s.clients {
		replies := c.Watch(clientv3.WithRequireLeader(ctx), s.prefix, clientv3.WithPrefix(),
			clientv3.WithRev(revision+1), clientv3.WithPrevKV(), clientv3.WithProgressNotify())
		go func() {
			for reply := range replies {
				if reply.Err() != nil && ctx.Err() == nil {
					k.countError("a watcher failed: %v", reply.Err())
				}
				for _, event := range reply.Events {
					lag.add(time.Since(time.Unix(0, int64(binary.BigEndian.Uint64(event.Kv.Value)))), nil)
					if event.PrevKv == nil {
						k.countError("an event without prev_kv")
					}
				}
			}
		}()
	}
}

func (k *kube) list(ctx context.Context, i int) error {
	var p pager
	if k.pagesMax > 0 {
		p.from = key(k.pods.prefix, rand.IntN(len(k.pods.revisions)))
	}
	for pages := 1; ; pages++ {
		if err := p.next(ctx, k.pods.clients[i%apiServers], k.pods.prefix); p.from == "" || pages == k.pagesMax {
			return err
		}
	}
}

func (r *run) fixedRate(window context.Context, s *series, do call) {
	r.openLoop(window, s, 8*float64(r.settings["percent"]), do)
}

func kubeFixed(r *run) { r.newKube(r.settings["pods"]).load(r.fixedRate) }

func kubeMax(r *run) {
	r.newKube(r.settings["pods"]).load(func(window context.Context, s *series, do call) { r.closedLoop(window, s, r.settings["n"], do) })
}

func (k *kube) load(drive func(context.Context, *series, call)) {
	r, admin := k.run, k.admin(0)
	k.connect()
	k.watched.Store(0)
	watching, stop := context.WithCancel(r.ctx)
	defer stop()
	named := func(name string) *series { return &series{name: name, timeout: 10 * time.Second} }
	writes, gets, lists, other, lag := named("write"), named("get"), named("list of pods"), named("other"), named("write to event")
	var compactAt atomic.Int64
	compactAt.Store(must(admin.Get(r.ctx, "now")).Header.Revision)
	k.watch(watching, k.leases, compactAt.Load(), lag)
	k.watch(watching, k.pods, compactAt.Load(), lag)
	missing := func() float64 { return float64(apiServers*k.watched.Load()) - lag.succeeded() }
	time.Sleep(settleTime)

	cpu := r.measure(func() {
		window := r.window()
		var loops sync.WaitGroup
		every := func(s *series, perSecond float64, do call) { loops.Go(func() { r.openLoop(window, s, perSecond, do) }) }
		every(gets, 100, func(ctx context.Context, _ int) error {
			return errOf(k.pods.client().Get(ctx, key(k.pods.prefix, rand.IntN(len(k.pods.revisions)))))
		})
		every(lists, 0.1, k.list)
		every(other, 3, func(ctx context.Context, i int) error {
			s := []*resource{k.leases, k.pods, k.events}[i%3]
			return errOf(count(ctx, s.client(), s.prefix))
		})
		every(other, 30, func(ctx context.Context, _ int) error {
			return k.pods.client().RequestProgress(clientv3.WithRequireLeader(ctx))
		})
		every(other, 0.14, func(ctx context.Context, _ int) error { // compacts to the revision of the turn before
			reply, err := admin.Put(ctx, "compact_rev_key", "")
			if err != nil {
				return err
			}
			return errOf(admin.Compact(ctx, compactAt.Swap(reply.Header.Revision)))
		})
		drive(window, writes, k.write)
		loops.Wait()
		for end := time.Now().Add(5 * time.Second); missing() > 0 && time.Now().Before(end); {
			time.Sleep(10 * time.Millisecond)
		}
	})
	r.report("writes per second", writes.succeeded()/r.duration().Seconds())
	requests := writes.succeeded() + gets.succeeded() + lists.succeeded() + other.succeeded()
	r.report("requests per second", requests/r.duration().Seconds())
	r.reportCost(cpu, requests)
	r.percentiles(writes, 50, 99, 100)
	r.percentiles(lag, 50, 99)
	r.percentiles(gets, 50, 99)
	r.percentiles(lists, 100)
	r.countErrors("an event is missing", int(missing()))
}
