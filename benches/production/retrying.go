package main

// The traffic of cluster while members are killed: each request is repeated until its outcome is known.

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	attemptTimeout = 10 * time.Second
	// Further requests are left out. Otherwise repeated calls would keep a slow cluster from recovering.
	openRequestsMax = 500
)

type retryingPlane struct {
	*controlPlane
	inventories map[*store]*inventory
	admitted    []atomic.Pointer[context.Context] // by member; nil while it is down

	open, acknowledged, repeated, readBack atomic.Int64

	expiry    sync.RWMutex // A request for an event holds it for reading.
	oldLeases []clientv3.LeaseStatus
	oldUntil  int64 // the events up to this revision have those leases
}

func (r *run) newRetryingPlane() *retryingPlane {
	p := &retryingPlane{controlPlane: r.newControlPlane(), inventories: map[*store]*inventory{},
		admitted: make([]atomic.Pointer[context.Context], len(r.members))}
	for _, s := range p.stores {
		p.inventories[s] = newInventory(&s.population)
	}
	return p
}

func (p *retryingPlane) request(due time.Time) {
	defer p.open.Add(-1)
	if p.open.Add(1) > openRequestsMax {
		p.countDisruption("a request was left out, because %d were open", openRequestsMax)
		return
	}
	s := p.nextStore()
	if s.isEvents() {
		p.expiry.RLock()
		defer p.expiry.RUnlock()
	}
	b := s.take()
	times, send := p.call(b)
	if b.changes() {
		p.inventories[s].begin(b)
	}
	for isRepeated := false; p.ctx.Err() == nil; isRepeated = true {
		admitted, server := p.soundServer()
		ctx, cancel := context.WithTimeout(admitted, attemptTimeout)
		revision, err := send(ctx, s, server, b)
		if err == errLost && isRepeated && b.changes() {
			revision, err = p.readAgain(ctx, s, server, b)
		}
		cancel()
		switch err {
		case nil:
			if b.changes() {
				p.inventories[s].acknowledge(b, revision)
				p.acknowledged.Add(1)
			}
			times.add(time.Since(due), nil)
			s.advance(b, revision)
			return
		case errLost, errStale:
			p.countError("%v: %s", err, s.key(b.id))
			return
		}
		p.repeated.Add(1)
		p.countDisruption("%s failed: %.140v", times.name, err)
		sleep(p.ctx, 200*time.Millisecond)
	}
}

// admit gives requests to the API server of member i, until the returned function ends its open calls.
// They would wait for the dead member until their timeout, and hold up the expiry of events.
func (p *retryingPlane) admit(i int) (exclude func()) {
	ctx, cancel := context.WithCancel(p.ctx)
	p.admitted[i].Store(&ctx)
	return func() { p.admitted[i].Store(nil); cancel() }
}

func (p *retryingPlane) soundServer() (context.Context, int) {
	for {
		i := rand.IntN(apiServers)
		if ctx := p.admitted[i].Load(); ctx != nil {
			return *ctx, i
		}
	}
}

// readAgain follows a repeated write whose compare has failed. Nobody else writes the object, so
// it has to be as an earlier attempt has left it.
func (p *retryingPlane) readAgain(ctx context.Context, s *store, server int, b burst) (revision int64, err error) {
	reply, err := s.clients[server].Get(ctx, s.key(b.id))
	if err != nil {
		return 0, err
	}
	switch found, isDelete := reply.Kvs, b.requests[0] == opDelete; {
	case isDelete && len(found) == 0:
		revision = reply.Header.Revision // The delete's own is unknown, so no watcher has to show it.
	case !isDelete && len(found) == 1 && found[0].ModRevision > b.revision && string(found[0].Value) == s.generate(b.id, b.nextVersion()):
		if revision = found[0].ModRevision; !s.isEvents() {
			s.feed.wrote(revision, time.Now())
		}
	default:
		return 0, errLost
	}
	p.readBack.Add(1)
	return revision, nil
}

// expireEvents revokes the leases that existed at its previous call, and makes later events take new ones.
// With an expiry by time, the check could not tell an expired event from a lost one.
func (p *retryingPlane) expireEvents(c *clientv3.Client) {
	p.expiry.Lock()
	defer p.expiry.Unlock()
	for _, lease := range p.oldLeases {
		p.retry("revoke a lease", func(ctx context.Context) error {
			if _, err := c.Revoke(ctx, lease.ID); err != rpctypes.ErrLeaseNotFound {
				return err
			}
			return nil // an earlier attempt took effect
		})
	}
	s := p.events()
	for _, b := range s.remove(p.oldUntil) {
		p.inventories[s].set(entry{id: b.id, revision: b.revision, isDeleted: true})
	}
	p.oldUntil = p.get(c, "now").Header.Revision
	p.retry("list the leases", func(ctx context.Context) error {
		reply, err := c.Leases(ctx)
		if err == nil {
			p.oldLeases = reply.Leases
		}
		return err
	})
	clear(p.leases[:])
}
