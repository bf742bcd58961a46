package main

// The writes to a kind, and the events that each API server has had of them.

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A mark says when the write of a revision was sent, or when its event came.
type mark struct {
	revision int64
	at       time.Duration // since programStart
}

var programStart = time.Now()

// A feed matches writes and events by their revisions afterwards, so a value needs no time in it.
type feed struct {
	mu       sync.Mutex
	writes   []mark
	latest   int64 // of the writes
	events   [apiServers][]mark
	reached  [apiServers]int64 // by events or progress responses
	progress int               // responses
}

func (f *feed) wrote(revision int64, sent time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.writes, f.latest = append(f.writes, mark{revision, sent.Sub(programStart)}), max(f.latest, revision)
}

// follow records the responses of API server i's watch of what comes after revision. If a fault
// ends the watch, such as the lack of a leader, it watches again from where it was.
func (f *feed) follow(ctx context.Context, r *run, i int, c *clientv3.Client, key string, revision int64, options ...clientv3.OpOption) {
	f.mu.Lock()
	f.reached[i] = revision
	f.mu.Unlock()
	for {
		for reply := range c.Watch(ctx, key, append(options, clientv3.WithPrevKV(), clientv3.WithRev(revision+1))...) {
			if reply.CompactRevision != 0 {
				r.countError("a watcher failed: %v", reply.Err())
				return
			}
			if reply.Err() != nil && ctx.Err() == nil {
				r.countDisruption("a watcher failed: %v", reply.Err())
			}
			revision = f.record(r, i, &reply)
		}
		if !r.hasFaults || !sleep(ctx, time.Second) {
			return
		}
	}
}

// record returns the revision that API server i has reached with this response.
func (f *feed) record(r *run, i int, reply *clientv3.WatchResponse) int64 {
	now := time.Since(programStart)
	f.mu.Lock()
	defer f.mu.Unlock()
	if reply.Err() == nil && reply.IsProgressNotify() {
		f.progress++
		f.reached[i] = max(f.reached[i], reply.Header.Revision)
	}
	for _, event := range reply.Events {
		if event.PrevKv == nil && !event.IsCreate() {
			r.countError("an event without prev_kv")
		}
		f.events[i], f.reached[i] = append(f.events[i], mark{event.Kv.ModRevision, now}), max(f.reached[i], event.Kv.ModRevision)
	}
	return f.reached[i]
}

func (f *feed) hasReached(revision int64) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Min(f.reached[:]) >= revision
}

func (f *feed) hasCaughtUp() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return !slices.ContainsFunc(f.events[:], func(events []mark) bool {
		return f.latest > 0 && (len(events) == 0 || events[len(events)-1].revision < f.latest)
	})
}

// match adds the time from each write to each of its events to lag. It counts the events that are
// missing, and those that came twice or too early. A write that failed may have events or not.
func (f *feed) match(lag *series) (missing, disordered int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	byRevision := func(a, b mark) int { return cmp.Compare(a.revision, b.revision) }
	slices.SortFunc(f.writes, byRevision)
	for _, events := range f.events {
		missing += len(f.writes)
		var last int64
		for _, event := range events {
			if event.revision <= last {
				disordered++
				continue
			}
			last = event.revision
			if at, found := slices.BinarySearchFunc(f.writes, event, byRevision); found {
				lag.add(event.at-f.writes[at].at, nil)
				missing--
			}
		}
	}
	return missing, disordered
}
