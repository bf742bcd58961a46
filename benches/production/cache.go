package main

// How far the watch of an API server has come.

import (
	"context"
	"sync"
)

type watchCache struct {
	mu       sync.Mutex
	revision int64
	advanced chan struct{} // nil while nobody waits
}

func (c *watchCache) advance(revision int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.revision = max(c.revision, revision)
	if c.advanced != nil {
		close(c.advanced)
		c.advanced = nil
	}
}

func (c *watchCache) await(ctx context.Context, revision int64) error {
	for {
		c.mu.Lock()
		if c.revision >= revision {
			c.mu.Unlock()
			return nil
		}
		if c.advanced == nil {
			c.advanced = make(chan struct{})
		}
		advanced := c.advanced
		c.mu.Unlock()
		select {
		case <-advanced:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
