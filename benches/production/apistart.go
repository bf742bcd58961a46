package main

// Three API servers start at once, and each lists every resource to fill its cache.

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const podsPerNode = 30

// A stock is what a list of a kind has to return.
type stock struct {
	*kind
	keys, bytes int
}

// A lister reads a prefix, expects so many keys, and returns the bytes of their values.
type lister func(ctx context.Context, c *clientv3.Client, prefix string, keys int) (bytes int, err error)

func apiStart(r *run) {
	r.needDisk(2.5 * float64(len(r.members))) // etcd's WAL keeps all of the few large writes
	stocks := r.fillStore()
	r.syncDisk()
	r.awaitIdle(10 * time.Second)
	// The stream comes first, because a server keeps the memory of the pages for a while.
	r.listEverything("warm, stream", stocks, streamAll)
	r.listEverything("warm, pages", stocks, pageAll)
	r.restartCold("start before the cold stream")
	r.listEverything("cold, stream", stocks, streamAll)
	r.restartCold("start before the cold pages")
	r.listEverything("cold, pages", stocks, pageAll)
}

// podsFor returns the number of pods of a cluster whose values have about so many bytes.
func podsFor(bytes int) int {
	const sample = 30 * podsPerNode
	sum := 0
	for _, k := range kinds {
		for id := range k.population(sample/podsPerNode, sample) {
			sum += len(k.generate(id, k.version))
		}
	}
	return 1 + bytes*sample/sum
}

// fillStore counts the bytes of the values, so that all servers get the same objects.
func (r *run) fillStore() (stocks []stock) {
	pods := podsFor(r.settings["mb"] * 1e6)
	r.step("fill", func() {
		c, keys, bytes := r.admin(0), 0, 0
		for i := range kinds {
			if s := (stock{kind: &kinds[i]}); !s.isEvents() {
				s.keys = s.population(1+pods/podsPerNode, pods)
				_, s.bytes = r.populate(c, s.kind, s.keys)
				stocks, keys, bytes = append(stocks, s), keys+s.keys, bytes+s.bytes
			}
		}
		r.report("pods", float64(pods))
		r.report("objects", float64(keys))
		r.report("MB of values", float64(bytes)/1e6)
	})
	return stocks
}

// restartCold is timed too, because a server may read all of its data before it answers.
func (r *run) restartCold(name string) {
	for _, m := range r.members {
		m.stop(syscall.SIGTERM)
		evict(m.dir)
	}
	r.step(name, func() {
		for _, m := range r.members {
			r.start(m, "new")
		}
		for i := range r.members {
			r.get(r.admin(i, redial), "ready")
		}
	})
}

// listEverything begins all lists at once, on connections that are open already.
func (r *run) listEverything(name string, stocks []stock, list lister) {
	r.phase("", func() {
		var clients [][apiServers]*clientv3.Client
		for _, s := range stocks {
			clients = append(clients, r.connectAll(s.name))
		}
		r.step(name, func() {
			var before int64
			for _, m := range r.members {
				before = max(before, m.proc("status", "RssAnon:"))
			}
			own := cpuOf(os.Getpid())
			var lists sync.WaitGroup
			for i, s := range stocks {
				for _, c := range clients[i] {
					lists.Go(func() {
						if err := s.check(r.ctx, c, list); err != nil {
							r.cancel(fmt.Errorf("%s: the list of %s: %w", name, s.name, err))
						}
					})
				}
			}
			lists.Wait()
			check(r.ctx.Err())
			r.report("client CPU s", cpuOf(os.Getpid())-own)
			r.report("anonymous MiB before", float64(before)/1024)
		})
	})
}

func (s stock) check(ctx context.Context, c *clientv3.Client, list lister) error {
	bytes, err := list(ctx, c, s.prefix(), s.keys)
	if err != nil {
		return err
	}
	return expect("bytes", bytes, s.bytes)
}

// pageAll reads pages of 10,000 keys, all at the revision of the first.
func pageAll(ctx context.Context, c *clientv3.Client, prefix string, want int) (bytes int, err error) {
	from, keys, revision := prefix, 0, int64(0)
	for {
		page, err := c.Get(ctx, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix)), clientv3.WithLimit(10_000), clientv3.WithRev(revision))
		if err != nil {
			return 0, err
		}
		keys += len(page.Kvs)
		for _, kv := range page.Kvs {
			bytes += len(kv.Value)
		}
		if !page.More || len(page.Kvs) == 0 {
			return bytes, expect("keys", keys, want)
		}
		from, revision = string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", cmp.Or(revision, page.Header.Revision)
	}
}
