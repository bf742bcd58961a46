package store

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const ttl = 10 // seconds

// WithSession calls work with a lease that is kept alive, and cancels work's context if the lease
// is lost. It starts over with a new lease until work returns nil or ctx ends.
func WithSession(ctx context.Context, client *clientv3.Client, work func(context.Context, *concurrency.Session) error) {
	retry(ctx, func() error {
		call, cancel := context.WithTimeout(ctx, Timeout)
		defer cancel()
		lease, err := client.Grant(call, ttl)
		if err != nil {
			return err
		}
		session, err := concurrency.NewSession(client, concurrency.WithLease(lease.ID), concurrency.WithTTL(ttl))
		if err != nil {
			return err
		}
		defer session.Close() // Revokes the lease, which deletes its keys.

		alive, lost := context.WithCancel(ctx)
		defer lost()
		context.AfterFunc(session.Ctx(), lost)
		return work(alive, session)
	})
}
