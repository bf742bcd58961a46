package main

// Open and closed loops, and the requests that several scenarios share.

import (
	"context"
	crand "crypto/rand"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A series holds the times of one kind of call. Those of failed calls are included.
type series struct {
	name    string
	timeout time.Duration

	mu     sync.Mutex
	times  []time.Duration
	errors int
}

type call func(ctx context.Context, i int) error

func (s *series) add(took time.Duration, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.times = append(s.times, took)
	if err != nil {
		s.errors++
	}
}

func (s *series) succeeded() float64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return float64(len(s.times) - s.errors)
}

// percentiles reports the given percentiles of s; 100 is the longest time.
func (r *run) percentiles(s *series, percents ...int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slices.Sort(s.times)
	for _, p := range percents {
		if len(s.times) > 0 {
			r.report(fmt.Sprintf("%s p%d ms", s.name, p), percentile(s.times, p).Seconds()*1000)
		}
	}
}

func (r *run) timed(s *series, due time.Time, i int, do call) {
	ctx, cancel := context.WithTimeout(r.ctx, s.timeout)
	defer cancel()
	err := do(ctx, i)
	if r.ctx.Err() != nil {
		return
	}
	s.add(time.Since(due), err)
	if err != nil {
		r.countDisruption("%s failed: %.140v", s.name, err)
	}
}

func (r *run) duration() time.Duration { return time.Duration(r.settings["seconds"]) * time.Second }

func (r *run) deadline() time.Duration { return time.Duration(r.settings["deadline"]) * time.Second }

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}

func (r *run) wait(duration time.Duration) {
	sleep(r.ctx, duration)
	check(r.ctx.Err())
}

// background starts a loop. The returned function ends the loop's window, and waits for it.
func (r *run) background(loop func(window context.Context)) (stop func()) {
	window, cancel := context.WithCancel(r.ctx)
	var running sync.WaitGroup
	running.Go(func() { loop(window) })
	return func() { cancel(); running.Wait() }
}

// window ends after the scenario's seconds.
func (r *run) window() context.Context {
	ctx, cancel := context.WithTimeout(r.ctx, r.duration())
	r.cleanups = append(r.cleanups, cancel)
	return ctx
}

// openLoop begins calls at a fixed rate, answered or not. A call's time counts from when it was due.
func (r *run) openLoop(window context.Context, s *series, perSecond float64, do call) {
	atRate(window, perSecond, func(due time.Time, i int) { r.timed(s, due, i, do) })
}

func atRate(window context.Context, perSecond float64, do func(due time.Time, i int)) {
	var calls sync.WaitGroup
	defer calls.Wait()
	for i, began := 0, time.Now(); ; i++ {
		due := began.Add(time.Duration((float64(i) + 0.5) / perSecond * 1e9))
		select {
		case <-window.Done():
			return
		case <-time.After(time.Until(due)):
			calls.Go(func() { do(due, i) })
		}
	}
}

// closedLoop has n goroutines, each of which calls again when it has its answer. do gets the goroutine's number.
func (r *run) closedLoop(window context.Context, s *series, n int, do call) {
	var workers sync.WaitGroup
	for i := range n {
		workers.Go(func() {
			for window.Err() == nil {
				r.timed(s, time.Now(), i, do)
			}
		})
	}
	workers.Wait()
}

// inParallel does the jobs 0 to count-1 on n goroutines. All have to succeed.
func inParallel(count, n int, do func(i int) error) {
	var next atomic.Int64
	results := make(chan error, n)
	for range n {
		go func() {
			var err error
			for i := int(next.Add(1)); i <= count && err == nil; i = int(next.Add(1)) {
				err = do(i - 1)
			}
			results <- err
		}()
	}
	for range n {
		check(<-results)
	}
}

var randomBytes = func() string {
	bytes := make([]byte, 2<<20)
	crand.Read(bytes)
	return string(bytes)
}()

func value(bytes int) string { return randomBytes[rand.IntN(len(randomBytes)-bytes):][:bytes] }

// key spreads objects over 100 namespaces, so that the order of keys is not that of their writes.
func key(prefix string, i int) string {
	return fmt.Sprintf("%snamespace-%02d/object-%07d", prefix, i%100, i)
}

// fill writes keys in transactions of up to 125 puts.
func (r *run) fill(prefix string, keys, bytes int) {
	c, batch := r.admin(0), max(1, min(125, 500_000/bytes))
	inParallel((keys+batch-1)/batch, 8, func(b int) error {
		var puts []clientv3.Op
		for i := b * batch; i < min(keys, (b+1)*batch); i++ {
			puts = append(puts, clientv3.OpPut(key(prefix, i), value(bytes)))
		}
		return errOf(c.Txn(r.ctx).Then(puts...).Commit())
	})
}

// A pager lists a prefix as kube-apiserver does: 500 keys at a time, all at the revision of the first page.
type pager struct {
	from     string
	revision int64
}

// next reads a page. After the last one, the pager is as new.
func (p *pager) next(ctx context.Context, c *clientv3.Client, prefix string) error {
	page, err := c.Get(ctx, max(p.from, prefix), clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix)),
		clientv3.WithLimit(500), clientv3.WithRev(p.revision))
	if err != nil || !page.More {
		*p = pager{}
		return err
	}
	if p.revision == 0 {
		p.revision = page.Header.Revision
	}
	p.from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	return nil
}

func count(ctx context.Context, c *clientv3.Client, prefix string) (*clientv3.GetResponse, error) {
	return c.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
}

// pool opens the scenario's connections, spread over the members, and returns that of a goroutine.
func (r *run) pool(who string) func(i int) *clientv3.Client {
	var all []*clientv3.Client
	for i := range r.settings["conns"] {
		all = append(all, r.client(who, i%len(r.members)))
	}
	return func(i int) *clientv3.Client { return all[i%len(all)] }
}
