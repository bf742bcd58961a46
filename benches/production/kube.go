package main

// Three API servers of a Kubernetes cluster. Each talks to its own member, over a connection for each resource.

import (
	"context"
	"encoding/binary"
	"errors"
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
	caches       [apiServers]watchCache
	turn         atomic.Int64
	generate     func(i int) string // if set, it replaces the random bytes
	stride       int                // from one updated object to the next
}

type kube struct {
	*run
	leases, pods, events *resource
	eventLease           clientv3.LeaseID
	pagesMax             int          // if not 0, a list has so many pages, from a random pod on
	keepsHistory         bool         // so the traffic has no compactions
	watched              atomic.Int64 // acknowledged writes that each API server has to see
}

// newEventLease grants the lease for the events. It outlasts the run.
func (k *kube) newEventLease() {
	k.retry("grant a lease", func(ctx context.Context) error {
		reply, err := k.events.client().Grant(ctx, int64((time.Hour + k.timeLimit()).Seconds()))
		if err == nil {
			k.eventLease = reply.ID
		}
		return err
	})
}

func newResource(name string, objects, least, most int) *resource {
	return &resource{name: name, prefix: "/registry/" + name + "/", least: least, most: most, revisions: make([]atomic.Int64, objects), stride: 1}
}

// newKube creates the node leases, and so many pods.
func (r *run) newKube(pods int) *kube {
	k := &kube{run: r, leases: newResource("leases", r.settings["nodes"], 400, 600),
		pods: newResource("pods", pods, 4000, 20000), events: newResource("events", 0, 500, 900)}
	if r.settings["objects"] > 0 {
		k.useObjects()
	}
	r.phase("", func() {
		k.connect()
		k.newEventLease()
		for _, s := range []*resource{k.leases, k.pods} {
			inParallel(len(s.revisions), 100, func(i int) error {
				return r.prepare(func(ctx context.Context) error { return s.update(ctx, i) })
			})
		}
	})
	return k
}

// useObjects gives the keys the values of the scenario cluster.
func (k *kube) useObjects() {
	k.leases.generate = func(i int) string { return lease(i, rand.IntN(1000)) }
	k.events.generate = func(i int) string { return event(i, 0) }
	k.pods.generate = func(i int) string { return pod(i, podRunning+rand.IntN(4)) }
	sum := 0
	for app := range appCount {
		sum += len(k.pods.generate(app * podsPerApp))
	}
	k.pods.least, k.pods.most = sum/appCount, sum/appCount // fillPods needs the mean size
}

// prepare repeats a write of the initial data. A failure is counted, but does not end a long run.
func (r *run) prepare(write func(context.Context) error) error {
	return r.tryRepeatedly("write the initial data", func(ctx context.Context) error {
		err := write(ctx)
		if err != nil && ctx.Err() == nil {
			r.countDisruption("a write of the initial data failed: %.140v", err)
		}
		return err
	})
}

func (k *kube) connect() {
	for _, s := range []*resource{k.leases, k.pods, k.events} {
		for i := range s.clients {
			s.clients[i] = k.client(s.name, i%k.settings["members"])
		}
	}
}

func (s *resource) next() int { return int(s.turn.Add(1)) * s.stride % len(s.revisions) }

func (s *resource) client() *clientv3.Client { return s.clients[rand.IntN(apiServers)] }

// object begins with the time, from which watchers tell their lag.
func (s *resource) object(i int) string {
	now := binary.BigEndian.AppendUint64(nil, uint64(time.Now().UnixNano()))
	if s.generate != nil {
		return string(now) + s.generate(i)
	}
	return string(now) + value(s.least+rand.IntN(s.most-s.least))
}

var errLost = errors.New("an acknowledged write is lost")

// update writes object i by compare-and-swap. One in 50 has a stale revision, reads, and tries again.
func (s *resource) update(ctx context.Context, i int) error {
	name, revision := key(s.prefix, i), s.revisions[i].Load()
	acknowledged := revision
	if revision > 0 && rand.IntN(50) == 0 {
		revision--
	}
	for {
		reply, err := s.client().Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(name), "=", revision)).
			Then(clientv3.OpPut(name, s.object(i))).Else(clientv3.OpGet(name)).Commit()
		if err != nil {
			return err
		}
		if reply.Succeeded {
			s.revisions[i].Store(reply.Header.Revision)
			return nil
		}
		found := reply.Responses[0].GetResponseRange().Kvs
		if len(found) == 0 || found[0].ModRevision < acknowledged {
			return errLost
		}
		revision = found[0].ModRevision
	}
}

// write is a node lease, a pod or an event, as 5 : 2 : 1.
func (k *kube) write(ctx context.Context, _ int) error {
	s := k.leases
	switch rand.IntN(8) {
	case 0:
		i := int(k.events.turn.Add(1))
		name := key(k.events.prefix, i)
		return errOf(k.events.client().Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(name), "=", 0)).
			Then(clientv3.OpPut(name, k.events.object(i), clientv3.WithLease(k.eventLease))).Commit())
	case 1, 2:
		s = k.pods
	}
	err := s.update(ctx, s.next())
	if err == errLost {
		k.countError("%v", err)
	}
	if err == nil {
		k.watched.Add(1)
	}
	return err
}

func (k *kube) isCached() bool { return k.settings["cached"] > 0 }

// watch feeds the cache of API server i. After a failure it goes on from the current revision.
func (k *kube) watch(ctx context.Context, s *resource, i int, revision int64, lag *series) {
	options := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithProgressNotify()}
	if !k.isCached() {
		options = append(options, clientv3.WithPrevKV())
	}
	s.caches[i].advance(revision)
	for from := revision + 1; ctx.Err() == nil; from = 0 {
		for reply := range s.clients[i].Watch(clientv3.WithRequireLeader(ctx), s.prefix, append(options, clientv3.WithRev(from))...) {
			if reply.Err() != nil && ctx.Err() == nil {
				k.countDisruption("a watcher failed: %v", reply.Err())
			}
			if reply.IsProgressNotify() {
				revision = reply.Header.Revision
			}
			for _, event := range reply.Events {
				lag.add(time.Since(time.Unix(0, int64(binary.BigEndian.Uint64(event.Kv.Value)))), nil)
				if event.PrevKv == nil && !k.isCached() {
					k.countDisruption("an event without prev_kv")
				}
				revision = event.Kv.ModRevision
			}
			s.caches[i].advance(revision)
		}
		sleep(ctx, time.Second)
	}
}

// getPod reads a pod. Kubernetes 1.38 reads only the revision, and waits until its watch has it.
func (k *kube) getPod(ctx context.Context, i int) error {
	if !k.isCached() {
		return errOf(k.pods.client().Get(ctx, key(k.pods.prefix, rand.IntN(len(k.pods.revisions)))))
	}
	reply, err := k.pods.clients[i%apiServers].Get(ctx, k.pods.prefix)
	if err != nil {
		return err
	}
	return k.pods.caches[i%apiServers].await(ctx, reply.Header.Revision)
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
	r.openLoop(window, s, writesPerPercent*float64(r.settings["percent"]), do)
}

func kubeFixed(r *run) { r.newKube(r.settings["pods"]).load(r.fixedRate) }

func kubeMax(r *run) {
	r.newKube(r.settings["pods"]).load(func(window context.Context, s *series, do call) { r.closedLoop(window, s, r.settings["n"], do) })
}

// traffic is the calls and the watch events of the API servers.
type traffic struct {
	*kube
	writes, gets, lists, other, lag *series
	compactor                       *clientv3.Client
	compactAt                       atomic.Int64
}

// newTraffic connects, and starts watches that last as long as the phase.
func (k *kube) newTraffic() *traffic {
	named := func(name string) *series { return &series{name: name, timeout: 10 * time.Second} }
	t := &traffic{kube: k, compactor: k.admin(0), writes: named("write"), gets: named("get"),
		lists: named("list of pods"), other: named("other"), lag: named("write to event")}
	k.connect()
	k.watched.Store(0)
	watching, stop := context.WithCancel(k.ctx)
	k.cleanups = append(k.cleanups, stop)
	t.compactAt.Store(k.get(t.compactor, "now").Header.Revision)
	for i := range apiServers {
		go k.watch(watching, k.leases, i, t.compactAt.Load(), t.lag)
		go k.watch(watching, k.pods, i, t.compactAt.Load(), t.lag)
	}
	time.Sleep(settleTime)
	return t
}

func (t *traffic) send(window context.Context, drive func(context.Context, *series, call)) {
	// Progress requests outlast the window, because its last gets may wait for one.
	stopProgress := t.background(func(window context.Context) {
		t.openLoop(window, t.other, 30, func(ctx context.Context, i int) error {
			return t.pods.clients[i%apiServers].RequestProgress(clientv3.WithRequireLeader(ctx))
		})
	})
	var loops sync.WaitGroup
	loops.Go(func() { t.openLoop(window, t.gets, 100, t.getPod); stopProgress() })
	every := func(s *series, perSecond float64, do call) { loops.Go(func() { t.openLoop(window, s, perSecond, do) }) }
	every(t.lists, 0.1, t.list)
	every(t.other, 3, func(ctx context.Context, i int) error {
		s := []*resource{t.leases, t.pods, t.events}[i%3]
		return errOf(count(ctx, s.client(), s.prefix))
	})
	if !t.keepsHistory {
		every(t.other, 0.14, t.compact)
	}
	drive(window, t.writes, t.write)
	loops.Wait()
}

// compact drops the history from before its previous call.
func (t *traffic) compact(ctx context.Context, _ int) error {
	reply, err := t.compactor.Put(ctx, "compact_rev_key", "")
	if err != nil {
		return err
	}
	return errOf(t.compactor.Compact(ctx, t.compactAt.Swap(reply.Header.Revision)))
}

func (t *traffic) reportLatency() {
	t.percentiles(t.writes, 50, 99, 100)
	t.percentiles(t.lag, 50, 99)
	t.percentiles(t.gets, 50, 99)
	t.percentiles(t.lists, 100)
}

func (k *kube) load(drive func(context.Context, *series, call)) {
	r, t := k.run, k.newTraffic()
	missing := func() float64 { return float64(apiServers*k.watched.Load()) - t.lag.succeeded() }
	finishObserver := func() {}
	if r.settings["observer"] > 0 {
		finishObserver = r.startClient(observerCommand)
	}
	reportLeaderChanges := r.countLeaderChanges(r.members)
	cpu := r.measure(func() {
		t.send(r.window(), drive)
		for end := time.Now().Add(5 * time.Second); missing() > 0 && time.Now().Before(end); {
			time.Sleep(10 * time.Millisecond)
		}
	})
	reportLeaderChanges()
	r.report("writes per second", t.writes.succeeded()/r.duration().Seconds())
	requests := t.writes.succeeded() + t.gets.succeeded() + t.lists.succeeded() + t.other.succeeded()
	r.report("requests per second", requests/r.duration().Seconds())
	r.reportCost(cpu, requests)
	t.reportLatency()
	finishObserver()
	r.countErrors("an event is missing", int(missing()))
}
