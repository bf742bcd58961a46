// Config prints the settings below /config/ whenever they change.
package main

import (
	"context"
	"encoding/json"
	"os"

	"example/store"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	store.Run(func(ctx context.Context, client *clientv3.Client) error {
		store.Follow(ctx, client, "/config/", func(settings map[string]string) {
			json.NewEncoder(os.Stdout).Encode(settings)
		})
		return nil
	})
}
