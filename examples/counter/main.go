// Counter prints the next number of a sequence. The same request ID always gets the same number.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"

	"example/store"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const key = "/counter/value"

func next(ctx context.Context, client *clientv3.Client, id string) (string, error) {
	receipt := "/counter/receipts/" + id
	for {
		// One transaction reads both keys at the same revision.
		read, err := client.Txn(ctx).Then(clientv3.OpGet(receipt), clientv3.OpGet(key)).Commit()
		if err != nil {
			return "", err
		}
		if kvs := read.Responses[0].GetResponseRange().Kvs; len(kvs) > 0 {
			return string(kvs[0].Value), nil
		}
		count, revision := 0, int64(0) // A missing key compares as revision 0.
		if kvs := read.Responses[1].GetResponseRange().Kvs; len(kvs) > 0 {
			revision = kvs[0].ModRevision
			if count, err = strconv.Atoi(string(kvs[0].Value)); err != nil {
				return "", err
			}
		}
		number := strconv.Itoa(count + 1)
		swap, err := client.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
			Then(clientv3.OpPut(key, number), clientv3.OpPut(receipt, number)).
			Commit()
		if err != nil {
			return "", fmt.Errorf("the outcome may be unknown, so repeat with the same ID: %w", err)
		}
		if swap.Succeeded {
			return number, nil
		}
	}
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: counter REQUEST_ID")
	}
	store.Run(func(ctx context.Context, client *clientv3.Client) error {
		ctx, cancel := context.WithTimeout(ctx, 6*store.Timeout) // for all rounds together
		defer cancel()
		number, err := next(ctx, client, os.Args[1])
		if err == nil {
			fmt.Println(number)
		}
		return err
	})
}
