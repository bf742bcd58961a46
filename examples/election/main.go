// Election campaigns under a name, and writes that name to /schedule each second while it leads.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"example/store"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func campaign(ctx context.Context, session *concurrency.Session) error {
	name := os.Args[1]
	election := concurrency.NewElection(session, "/elections/scheduler")
	if err := election.Campaign(clientv3.WithRequireLeader(ctx), name); err != nil {
		return err
	}
	// Campaign can also return after this candidate's own lease has expired, so check each write.
	leading := clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())
	for {
		call, cancel := context.WithTimeout(ctx, store.Timeout)
		write, err := session.Client().Txn(call).If(leading).Then(clientv3.OpPut("/schedule", name)).Commit()
		cancel()
		switch {
		case err != nil:
			log.Print(err) // This write is safe to repeat, and the lease may still be alive.
		case write.Succeeded:
			fmt.Println("leading with token", election.Rev())
		default:
			return errors.New("the leadership is lost")
		}
		select {
		case <-ctx.Done():
			return errors.New("the lease is lost")
		case <-time.After(time.Second):
		}
	}
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: election NAME")
	}
	store.Run(func(ctx context.Context, client *clientv3.Client) error {
		store.WithSession(ctx, client, campaign)
		return nil
	})
}
