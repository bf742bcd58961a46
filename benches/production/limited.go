package main

// A neighbour that floods a member although a limit refuses most of its writes.

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// limitFlags gives Quorate a rule for the user app. etcd has no limits, and takes all writes.
func (r *run) limitFlags(m *member) []string {
	if r.settings["limit"] == 0 || !m.isQuorate() {
		return nil
	}
	file := r.file(sharedDir + "/limits.yml")
	check(os.WriteFile(file, fmt.Appendf(nil, "- {name: app, user: app, writes-per-second: %d}\n", r.settings["limit"]), 0o600))
	return []string{"--limits-file=" + file}
}

// limitedFlood measures the probe alone, beside a user that keeps to its limit, and beside that user's flood.
// The second phase tells the cost of the admitted writes from that of the refused ones.
func limitedFlood(r *run) {
	r.enableAuth()
	config := r.config(0)
	config.Username, config.Password = "app", "password"
	app := must(clientv3.New(config))
	defer app.Close()
	write := func(perSecond int) {
		var refused atomic.Int64
		puts := &series{name: "neighbour put", timeout: r.deadline()}
		r.besideProbe(func() {
			r.openLoop(r.window(), puts, float64(perSecond), func(ctx context.Context, i int) error {
				_, err := app.Put(ctx, key(data, i%1000), value(r.settings["bytes"]))
				if err != nil && strings.Contains(err.Error(), "refused by limit") {
					refused.Add(1)
					return nil
				}
				return err
			})
		})
		r.report("puts refused", float64(refused.Load()))
		r.report("puts admitted", puts.succeeded()-float64(refused.Load()))
	}
	// The member's first seconds would count against the phase alone.
	r.wait(2 * time.Second)
	r.phase("alone", func() { noNeighbour(r) })
	r.phase("at the limit", func() { write(r.settings["limit"]) })
	r.phase("flood", func() { write(r.settings["rate"]) })
}
