package main

// The scenarios cluster and cluster-max: three API servers with the traffic of a real control plane.

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// These rates are those of one API server, whatever the number of writes.
const (
	progressRequestsPerSecond = 3.4
	healthChecksPerSecond     = 2
	countsPerSecond           = 1.0 / 60
)

const compactKey = "compact_rev_key"

// A store is a kind with its objects, connections and watches.
type store struct {
	population
	feed    feed
	clients [apiServers]*clientv3.Client
}

type controlPlane struct {
	*run
	stores              []*store // in the order of kinds
	watched             []*store
	health, compactors  [apiServers]*clientv3.Client
	compactorFeed       feed
	leases              [apiServers]sharedLease
	firstRevision       int64 // of the measurement
	deck                []int
	turn                atomic.Int64
	mix                 *mix
	writes, gets, other *series
	compactions         *series
}

func clusterFixed(r *run) {
	p := r.newControlPlane()
	p.load(p.atItsRate(p.request))
}

func (p *controlPlane) atItsRate(request func(due time.Time)) (drive func(window context.Context)) {
	return func(window context.Context) {
		atRate(window, float64(p.settings["rate"]*len(p.deck))/1000, func(due time.Time, _ int) { request(due) })
	}
}

func clusterMax(r *run) {
	p := r.newControlPlane()
	p.load(func(window context.Context) {
		var workers sync.WaitGroup
		for range r.settings["n"] {
			workers.Go(func() {
				for window.Err() == nil {
					p.request(time.Now())
				}
			})
		}
		workers.Wait()
	})
}

// newControlPlane writes the first objects, connects, and starts the watches.
func (r *run) newControlPlane() *controlPlane {
	named := func(name string) *series { return &series{name: name, timeout: r.deadline()} }
	p := &controlPlane{run: r, deck: newDeck(), mix: newMix(), writes: named("write"), gets: named("get"), other: named("other"),
		compactions: named("compaction"), health: r.connectAll("health check"), compactors: r.connectAll("compactor")}
	for i := range kinds {
		s := &store{kind: &kinds[i], clients: r.connectAll(kinds[i].name)}
		revisions, _ := r.populate(s.clients[0], s.kind, s.kind.population(r.settings["nodes"], r.settings["pods"]))
		for id, revision := range revisions {
			s.resting = append(s.resting, burst{id: id, version: s.version, revision: revision})
		}
		s.nextID, p.stores = len(revisions), append(p.stores, s)
		if !s.isEvents() {
			p.watched = append(p.watched, s)
		}
	}
	for id := range appCount { // Otherwise the measurement would pay for making them.
		appOf(id)
	}
	watching, stop := context.WithCancel(clientv3.WithRequireLeader(r.ctx))
	r.cleanups = append(r.cleanups, stop)
	p.firstRevision = r.get(p.health[0], "now").Header.Revision
	for i := range apiServers {
		for _, s := range p.watched {
			go s.feed.follow(watching, r, i, s.clients[i], s.prefix(), p.firstRevision, clientv3.WithPrefix(), clientv3.WithProgressNotify())
		}
		go p.compactorFeed.follow(watching, r, i, p.compactors[i], compactKey, p.firstRevision)
	}
	r.awaitIdle(3 * time.Second)
	r.wait(settleTime)
	return p
}

var errStale = errors.New("a request with a stale revision took effect")

func (p *controlPlane) nextStore() *store { return p.stores[p.deck[int(p.turn.Add(1))%len(p.deck)]] }

func (p *controlPlane) events() *store {
	return p.stores[slices.IndexFunc(p.stores, (*store).isEvents)]
}

// call returns the series and the function for the next request of b.
func (p *controlPlane) call(b burst) (*series, func(context.Context, *store, int, burst) (int64, error)) {
	if b.requests[0] == opGet {
		return p.gets, p.read
	}
	return p.writes, p.write
}

// request makes the next request of the mix, through any of the API servers.
func (p *controlPlane) request(due time.Time) {
	s := p.nextStore()
	b := s.take()
	times, send := p.call(b)
	p.timed(times, due, rand.IntN(apiServers), func(ctx context.Context, server int) error {
		revision, err := send(ctx, s, server, b)
		if err == nil {
			s.advance(b, revision)
		}
		return err
	})
}

func (p *controlPlane) read(ctx context.Context, s *store, server int, b burst) (revision int64, err error) {
	reply, err := s.clients[server].Get(ctx, s.key(b.id), clientv3.WithLimit(1))
	if err != nil {
		return 0, err
	}
	if len(reply.Kvs) == 0 || reply.Kvs[0].ModRevision != b.revision {
		return 0, errLost
	}
	p.mix.add(s.kind, opGet, 0)
	return reply.Header.Revision, nil
}

func (p *controlPlane) write(ctx context.Context, s *store, server int, b burst) (revision int64, err error) {
	op, name, expected := b.requests[0], s.key(b.id), b.revision
	isStale := op == opStaleUpdate || op == opStaleDelete
	if isStale {
		expected--
	}
	change, value := clientv3.OpDelete(name), ""
	if op != opDelete && op != opStaleDelete {
		var lease clientv3.LeaseID
		if s.isEvents() {
			if lease, err = p.leases[server].next(ctx, s.clients[server]); err != nil {
				return 0, err
			}
		}
		value = s.value(b.id, b.nextVersion(), p.settings["random"] > 0)
		change = clientv3.OpPut(name, value, clientv3.WithLease(lease))
	}
	txn := s.clients[server].Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(name), "=", expected)).Then(change)
	if op != opCreate {
		txn = txn.Else(clientv3.OpGet(name))
	}
	sent := time.Now()
	reply, err := txn.Commit()
	switch {
	case err != nil:
		return 0, err
	case reply.Succeeded && isStale:
		return 0, errStale
	case !reply.Succeeded && !isStale:
		return 0, errLost
	case reply.Succeeded && !s.isEvents():
		s.feed.wrote(reply.Header.Revision, sent)
	}
	p.mix.add(s.kind, op, len(value))
	return reply.Header.Revision, nil
}

// A sharedLease is that of an API server's events. It is used for a minute, or for 1,000 events.
type sharedLease struct {
	mu      sync.Mutex
	id      clientv3.LeaseID
	granted time.Time
	uses    int
}

func (l *sharedLease) next(ctx context.Context, c *clientv3.Client) (clientv3.LeaseID, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.uses >= 1000 || time.Since(l.granted) > time.Minute {
		reply, err := c.Grant(ctx, int64((time.Hour + time.Minute).Seconds()))
		if err != nil {
			return 0, err
		}
		l.id, l.granted, l.uses = reply.ID, time.Now(), 0
	}
	l.uses++
	return l.id, nil
}

// compact does what Kubernetes does: at each turn, it compacts to the revision of the turn before.
// That of the first turn is the beginning of the measurement.
func (p *controlPlane) compact(window context.Context) {
	c, previous := p.compactors[0], p.firstRevision
	for sleep(window, time.Duration(p.settings["compaction"])*time.Second) {
		// A watcher of a killed member has to be able to resume, or its events could not be checked.
		for p.hasFaults && !p.watchersHaveReached(previous) {
			if !sleep(window, time.Second) {
				return
			}
		}
		p.timed(p.compactions, time.Now(), 0, func(ctx context.Context, _ int) error {
			reply, err := c.Put(ctx, compactKey, fmt.Sprint(previous))
			if err == nil {
				_, err = c.Compact(ctx, previous)
				previous = reply.Header.Revision
			}
			return err
		})
	}
}

func (p *controlPlane) watchersHaveReached(revision int64) bool {
	return p.compactorFeed.hasReached(revision) && !slices.ContainsFunc(p.watched, func(s *store) bool { return !s.feed.hasReached(revision) })
}

// send runs drive beside the requests that do not depend on the writes.
func (p *controlPlane) send(window context.Context, drive func(window context.Context)) {
	var loops sync.WaitGroup
	every := func(perSecond float64, do call) {
		loops.Go(func() { p.openLoop(window, p.other, perSecond*apiServers, do) })
	}
	every(progressRequestsPerSecond, func(ctx context.Context, i int) error {
		return p.watched[i/apiServers%len(p.watched)].clients[i%apiServers].RequestProgress(clientv3.WithRequireLeader(ctx))
	})
	every(healthChecksPerSecond, func(ctx context.Context, i int) error {
		return errOf(p.health[i%apiServers].Get(ctx, "/registry/health"))
	})
	events := p.events()
	every(countsPerSecond, func(ctx context.Context, i int) error {
		return errOf(count(ctx, events.clients[i%apiServers], events.prefix()))
	})
	loops.Go(func() { p.compact(window) })
	drive(window)
	loops.Wait()
}

func (p *controlPlane) load(drive func(window context.Context)) {
	reportLeaderChanges := p.countLeaderChanges(p.members)
	cpu := p.measure(func() {
		p.send(p.window(), drive)
		p.awaitEvents()
	})
	reportLeaderChanges()
	requests := p.writes.succeeded() + p.gets.succeeded() + p.other.succeeded() + p.compactions.succeeded()
	p.report("writes per second", p.writes.succeeded()/p.duration().Seconds())
	p.report("requests per second", requests/p.duration().Seconds())
	p.reportCost(cpu, requests)
	p.report("compactions", p.compactions.succeeded())
	p.reportCallsAndEvents()
	if p.settings["mix"] > 0 {
		p.reportMix()
	}
}

func (p *controlPlane) awaitEvents() {
	draining, stop := context.WithTimeout(p.ctx, p.deadline())
	defer stop()
	for _, s := range p.watched {
		for !s.feed.hasCaughtUp() && sleep(draining, 10*time.Millisecond) {
		}
	}
}

// reportCallsAndEvents reports the latencies, and counts each missing or misplaced event as an error.
func (p *controlPlane) reportCallsAndEvents() {
	lag := &series{name: "write to event"}
	for _, s := range p.watched {
		missing, disordered := s.feed.match(lag)
		p.countErrors("an event is missing", missing)
		p.countErrors("an event came twice or out of order", disordered)
	}
	p.percentiles(p.writes, 50, 99, 100)
	p.percentiles(lag, 50, 99, 100)
	p.percentiles(p.gets, 50, 99)
	p.percentiles(p.compactions, 100)
}

func (p *controlPlane) reportMix() {
	for _, m := range p.mix.figures() {
		p.report("mix: "+m.Name, m.Value)
	}
	busy, progress := 0, 0
	for _, s := range p.watched {
		s.feed.mu.Lock()
		busy, progress = busy+min(1, len(s.feed.events[0])), progress+s.feed.progress
		s.feed.mu.Unlock()
	}
	p.report("mix: watches of an API server", float64(len(p.watched)+1)) // with that of the compactor
	p.report("mix: watches that had events", float64(busy))
	p.report("mix: progress responses per API server and second", float64(progress)/apiServers/p.duration().Seconds())
}
