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
	prefix      string
	least, most int // bytes of a value
	clients     [apiServers]*clientv3.Client
	revisions   []atomic.Int64
	turn        atomic.Int64
}

type kube struct {
	*run
	leases, pods, events *resource
	eventLease           clientv3.LeaseID
	watched              atomic.Int64 // acknowledged writes that each API server has to see
}

func (r *run) resource(name string, objects, least, most int) *resource {
	s := &resource{prefix: "/registry/" + name + "/", least: least, most: most, revisions: make([]atomic.Int64, objects)}
	for i := range s.clients {
		s.clients[i] = r.client(name, i%len(r.members))
	}
	inParallel(objects, 100, func(int) error { return s.update(r.ctx) })
	return s
}

func (s *resource) client() *clientv3.Client { return s.clients[rand.IntN(apiServers)] }

// object begins with the time, from which watchers tell their lag.
func (s *resource) object() string {
	now := binary.BigEndian.AppendUint64(nil, uint64(time.Now().UnixNano()))
	return string(now) + value(s.least+rand.IntN(s.most-s.least))
}

// update writes the next object by compare-and-swap. One in 50 has a stale revision, reads, and tries again.
func (s *resource) update(ctx context.Context) error {
	i := int(s.turn.Add(1)) % len(s.revisions)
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

func (k *kube) watch(s *resource, revision int64, lag *series) {
	for _, c := range s.clients {
		replies := c.Watch(clientv3.WithRequireLeader(k.ctx), s.prefix, clientv3.WithPrefix(),
			clientv3.WithRev(revision+1), clientv3.WithPrevKV(), clientv3.WithProgressNotify())
		go func() {
			for reply := range replies {
				if reply.Err() != nil {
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

func kubeFixed(r *run) {
	kubeLoad(r, func(window context.Context, s *series, do call) {
		r.openLoop(window, s, 8*float64(r.settings["percent"]), do)
	})
}

func kubeMax(r *run) {
	kubeLoad(r, func(window context.Context, s *series, do call) { r.closedLoop(window, s, r.settings["n"], do) })
}

func kubeLoad(r *run, drive func(context.Context, *series, call)) {
	admin := r.admin(0)
	k := &kube{run: r, eventLease: must(admin.Grant(r.ctx, 3660)).ID,
		leases: r.resource("leases", r.settings["nodes"], 400, 600),
		pods:   r.resource("pods", r.settings["pods"], 4000, 20000),
		events: r.resource("events", 0, 500, 900)}
	named := func(name string) *series { return &series{name: name, timeout: 10 * time.Second} }
	writes, gets, lists, other, lag := named("write"), named("get"), named("list of all pods"), named("other"), named("write to event")
	var compactAt atomic.Int64
	compactAt.Store(must(admin.Get(r.ctx, "now")).Header.Revision)
	k.watch(k.leases, compactAt.Load(), lag)
	k.watch(k.pods, compactAt.Load(), lag)
	missing := func() float64 { return float64(apiServers*k.watched.Load()) - lag.succeeded() }
	time.Sleep(settleTime)

	cpu := r.measure(func() {
		window := r.window()
		var loops sync.WaitGroup
		every := func(s *series, perSecond float64, do call) { loops.Go(func() { r.openLoop(window, s, perSecond, do) }) }
		every(gets, 100, func(ctx context.Context, _ int) error {
			return errOf(k.pods.client().Get(ctx, key(k.pods.prefix, rand.IntN(len(k.pods.revisions)))))
		})
		every(lists, 0.1, func(ctx context.Context, i int) error {
			for p := new(pager); ; {
				if err := p.next(ctx, k.pods.clients[i%apiServers], k.pods.prefix); p.from == "" {
					return err
				}
			}
		})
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
