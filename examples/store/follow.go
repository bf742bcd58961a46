package store

import (
	"context"
	"errors"
	"log"
	"maps"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Follow calls changed with all keys below prefix, at first and after changes, until ctx ends.
func Follow(ctx context.Context, client *clientv3.Client, prefix string, changed func(map[string]string)) {
	var values map[string]string // nil while the keys have to be loaded
	var revision int64           // values has all changes up to this revision

	retry(ctx, func() error {
		if values == nil {
			call, cancel := context.WithTimeout(ctx, Timeout)
			defer cancel()
			list, err := client.Get(call, prefix, clientv3.WithPrefix())
			if err != nil {
				return err
			}
			values, revision = map[string]string{}, list.Header.Revision
			for _, kv := range list.Kvs {
				values[string(kv.Key)] = string(kv.Value)
			}
			log.Print("loaded revision ", revision)
			changed(maps.Clone(values))
		}

		// Without WithRequireLeader, a watch on a member that is cut off stays open and silent.
		watch, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
		defer cancel()
		for response := range client.Watch(watch, prefix, clientv3.WithPrefix(), clientv3.WithRev(revision+1)) {
			if response.CompactRevision != 0 {
				values = nil
			}
			if err := response.Err(); err != nil {
				return err
			}
			for _, event := range response.Events {
				if event.Type == clientv3.EventTypeDelete {
					delete(values, string(event.Kv.Key))
				} else {
					values[string(event.Kv.Key)] = string(event.Kv.Value)
				}
				revision = event.Kv.ModRevision
			}
			changed(maps.Clone(values))
		}
		return errors.New("the watch has ended")
	})
}
