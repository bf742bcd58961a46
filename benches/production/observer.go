package main

// The watches and lists of an API server, in a process without writers. If they keep pace while
// those of the other API servers lag, the responses wait in the client and not in the server.

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"time"
)

const observerCommand = "-observer"

// observe ends with its input.
func observe(dir, endpoint string) {
	k := &kube{run: newRun(context.Background(), dir, nil)}
	k.members = []*member{{clientURL: endpoint}}
	lag := &series{name: "write to event, in the observer,"}
	lists := &series{name: "list of pods, in the observer,", timeout: 10 * time.Second}
	k.leases, k.pods = newResource("leases", 0, 0, 0), newResource("pods", 0, 0, 0)
	for _, s := range []*resource{k.leases, k.pods} {
		s.clients[0] = k.client("observer", 0)
		go k.watch(k.ctx, s, 0, k.get(s.clients[0], "now").Header.Revision, lag)
	}
	fmt.Println("ready")
	stop := k.background(func(window context.Context) {
		// The pause puts these lists between those of the other API servers.
		sleep(window, 5*time.Second)
		k.openLoop(window, lists, 0.1, func(ctx context.Context, _ int) error { return k.list(ctx, 0) })
	})
	io.Copy(io.Discard, os.Stdin)
	stop()
	k.percentiles(lag, 50, 99)
	k.percentiles(lists, 100)
	k.report("events in the observer", lag.succeeded())
	check(json.NewEncoder(os.Stdout).Encode(k.snapshot()))
}
