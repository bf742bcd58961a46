// Registry registers an address of a service or, without an address, follows its addresses.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"slices"

	"example/store"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func register(ctx context.Context, client *clientv3.Client, prefix, address string) {
	store.WithSession(ctx, client, func(ctx context.Context, session *concurrency.Session) error {
		// Each lease has its own key, so a late write of an old attempt cannot replace this one.
		key := fmt.Sprintf("%s%x", prefix, session.Lease())
		call, cancel := context.WithTimeout(ctx, store.Timeout)
		defer cancel()
		if _, err := client.Put(call, key, address, clientv3.WithLease(session.Lease())); err != nil {
			return err
		}
		fmt.Println("registered", key)
		<-ctx.Done()
		return errors.New("the lease is lost")
	})
}

func discover(ctx context.Context, client *clientv3.Client, prefix string) {
	store.Follow(ctx, client, prefix, func(instances map[string]string) {
		// An instance that has restarted has two keys until its old lease expires.
		fmt.Println(slices.Compact(slices.Sorted(maps.Values(instances))))
	})
}

func main() {
	if len(os.Args) != 2 && len(os.Args) != 3 {
		log.Fatal("usage: registry SERVICE [ADDRESS]")
	}
	prefix := "/services/" + os.Args[1] + "/"
	store.Run(func(ctx context.Context, client *clientv3.Client) error {
		if len(os.Args) == 3 {
			register(ctx, client, prefix, os.Args[2])
		} else {
			discover(ctx, client, prefix)
		}
		return nil
	})
}
