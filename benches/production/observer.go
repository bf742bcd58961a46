package main

// The watches of an API server, in a process without writers. If they keep pace while the other
// watches lag, the events wait in the client and not in the server.

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
)

const observerCommand = "-observer"

// observe ends with its input.
func observe(dir, endpoint string) {
	k := &kube{run: newRun(context.Background(), dir, nil)}
	k.members = []*member{{clientURL: endpoint}}
	lag := &series{name: "write to event, in the observer,"}
	for _, name := range []string{"leases", "pods"} {
		s := newResource(name, 0, 0, 0)
		s.clients[0] = k.client("observer", 0)
		go k.watch(k.ctx, s, 0, k.get(s.clients[0], "now").Header.Revision, lag)
	}
	fmt.Println("ready")
	io.Copy(io.Discard, os.Stdin)
	k.percentiles(lag, 50, 99)
	k.report("events in the observer", lag.succeeded())
	check(json.NewEncoder(os.Stdout).Encode(k.snapshot()))
}
