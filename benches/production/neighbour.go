package main

// The latency of a light client, the probe, beside a noisy neighbour.

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
)

const (
	data         = "/data/"
	probeCommand = "-probe"
)

// probe is a process of its own, so that the neighbour's garbage does not delay it. It ends with its input.
func probe(dir, endpoint string) {
	r := newRun(context.Background(), dir, nil)
	r.members = []*member{{clientURL: endpoint}}
	c := r.client("probe", 0)
	lease := must(c.Grant(r.ctx, 5)).ID
	must(c.Put(r.ctx, "/leased", "", clientv3.WithLease(lease)))
	events := c.Watch(r.ctx, "/probe")
	window, stop := context.WithCancel(r.ctx)
	var loops sync.WaitGroup
	var all []*series
	every := func(name string, do call) {
		s := &series{name: "probe " + name, timeout: 5 * time.Second}
		all = append(all, s)
		loops.Go(func() { r.openLoop(window, s, 50, do) })
	}
	began, lag := time.Now(), &series{name: "probe put to event"}
	every("put", func(ctx context.Context, _ int) error {
		return errOf(c.Put(ctx, "/probe", time.Since(began).String()))
	})
	every("get", func(ctx context.Context, _ int) error { return errOf(c.Get(ctx, "/probe")) })
	every("keep-alive", func(ctx context.Context, _ int) error { return errOf(c.KeepAliveOnce(ctx, lease)) })
	go func() {
		for reply := range events {
			for _, event := range reply.Events {
				lag.add(time.Since(began)-must(time.ParseDuration(string(event.Kv.Value))), nil)
			}
		}
	}()
	fmt.Println("ready")
	io.Copy(io.Discard, os.Stdin)
	stop()
	loops.Wait()
	failed := 0
	if must(c.TimeToLive(r.ctx, lease)).TTL < 0 || must(c.Get(r.ctx, "/leased")).Count == 0 {
		r.countError("the probe lost its lease")
		failed++
	}
	for _, s := range append(all, lag) {
		r.percentiles(s, 50, 99, 100)
		failed += s.errors
	}
	r.report("probe errors", float64(failed))
	check(json.NewEncoder(os.Stdout).Encode(r.snapshot()))
}

// besideProbe measures load, and what the probe sees from its start until a second after its end.
func (r *run) besideProbe(load func()) float64 {
	time.Sleep(settleTime)
	finish := r.startClient(probeCommand)
	cpu := r.measure(func() { load(); time.Sleep(time.Second) })
	finish()
	return cpu
}

// startClient runs a client of the first member in a process of its own. finish ends it, and reports its results.
func (r *run) startClient(command string) (finish func()) {
	cmd := exec.CommandContext(r.ctx, must(os.Executable()), command, r.dir, r.members[0].clientURL)
	cmd.Stderr, cmd.SysProcAttr = os.Stderr, ownSession
	input, output := must(cmd.StdinPipe()), bufio.NewReader(must(cmd.StdoutPipe()))
	check(cmd.Start())
	r.cleanups = append(r.cleanups, func() { input.Close(); cmd.Wait() })
	must(output.ReadString('\n'))
	return func() {
		input.Close()
		var seen result
		check(json.NewDecoder(output).Decode(&seen))
		for _, m := range seen.Measurements {
			r.report(m.Name, m.Value)
		}
		for text, times := range seen.Errors {
			r.countErrors(text, times)
		}
	}
}

var errEnough = errors.New("the scenario has done enough")

// neighbour repeats do on n goroutines. Its first connection also carries ten small gets a second.
func (r *run) neighbour(do func(ctx context.Context, c *clientv3.Client, worker int) error) {
	client := r.pool("neighbour")
	calls := &series{name: "neighbour call", timeout: r.deadline()}
	small := &series{name: "small get on its connection", timeout: 10 * time.Second}
	cpu := r.besideProbe(func() {
		began := time.Now()
		window, stop := context.WithCancel(r.window())
		defer stop()
		var loop sync.WaitGroup
		loop.Go(func() {
			r.openLoop(window, small, 10, func(ctx context.Context, _ int) error { return errOf(client(0).Get(ctx, "/probe")) })
		})
		r.closedLoop(window, calls, r.settings["n"], func(ctx context.Context, i int) error {
			if err := do(ctx, client(i), i); err != errEnough {
				return err
			}
			stop()
			return nil
		})
		r.report("neighbour calls answered", calls.succeeded())
		r.report("neighbour calls failed", float64(calls.errors))
		r.report("seconds for them", time.Since(began).Seconds())
		loop.Wait()
		r.percentiles(small, 50, 100)
	})
	r.reportCost(cpu, calls.succeeded())
}

func noNeighbour(r *run) { r.besideProbe(func() { <-r.window().Done() }) }

// undecoded drops a response after it has come whole. To decode 20 lists at once would take the client 12 GB.
type undecoded struct {
	encoding.CodecV2
	bytesMin int
}

func (u undecoded) Unmarshal(response mem.BufferSlice, _ any) error {
	return expect("bytes", min(response.Len(), u.bytesMin), u.bytesMin)
}

// listWhole reads the scenario's data in one response.
func (r *run) listWhole(ctx context.Context, c *clientv3.Client) error {
	all := &pb.RangeRequest{Key: []byte(data), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(data))}
	return errOf(clientv3.RetryKVClient(c).Range(ctx, all, grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(1<<31-1),
		grpc.ForceCodecV2(undecoded{encoding.GetCodecV2("proto"), r.settings["keys"] * r.settings["bytes"]})))
}

func listUnpaged(r *run) {
	r.fill(data, r.settings["keys"], r.settings["bytes"])
	r.neighbour(func(ctx context.Context, c *clientv3.Client, _ int) error { return r.listWhole(ctx, c) })
}

// streamAll reads a prefix by RangeStream, expects so many keys, and returns the bytes of their values.
func streamAll(ctx context.Context, c *clientv3.Client, prefix string, want int) (bytes int, err error) {
	chunks, err := c.GetStream(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return 0, err
	}
	keys := 0
	for chunk := range chunks {
		if chunk.Err() != nil {
			return 0, chunk.Err()
		}
		keys += len(chunk.Kvs)
		for _, kv := range chunk.Kvs {
			bytes += len(kv.Value)
		}
	}
	return bytes, expect("keys", keys, want)
}

func listStreamed(r *run) {
	r.fill(data, r.settings["keys"], r.settings["bytes"])
	r.neighbour(func(ctx context.Context, c *clientv3.Client, _ int) error {
		return errOf(streamAll(ctx, c, data, r.settings["keys"]))
	})
}

func listPaged(r *run) {
	r.fill(data, r.settings["keys"], r.settings["bytes"])
	pagers := make([]pager, r.settings["n"])
	r.neighbour(func(ctx context.Context, c *clientv3.Client, i int) error { return pagers[i].next(ctx, c, data) })
}

func countKeys(r *run) {
	for range r.settings["rounds"] {
		r.fill(data, r.settings["keys"], 64)
	}
	r.neighbour(func(ctx context.Context, c *clientv3.Client, _ int) error { return errOf(count(ctx, c, data)) })
}

func newestKey(r *run) {
	r.fill(data, r.settings["keys"], 64)
	r.neighbour(func(ctx context.Context, c *clientv3.Client, _ int) error {
		return errOf(c.Get(ctx, data, clientv3.WithLastRev()...))
	})
}

func largePuts(r *run) {
	var puts atomic.Int64
	r.neighbour(func(ctx context.Context, c *clientv3.Client, i int) error {
		_, err := c.Put(ctx, key(data, i), value(r.settings["bytes"]))
		if err == nil && int(puts.Add(1)) >= r.settings["puts"] {
			return errEnough // stays below the quota
		}
		return err
	})
}

// enableAuth adds the user app, with the password "password" and all rights.
func (r *run) enableAuth() {
	admin := r.admin(0) // its certificate names root, as the probe's does
	must(admin.RoleAdd(r.ctx, "root"))
	for _, user := range []string{"root", "app"} {
		must(admin.UserAdd(r.ctx, user, "password"))
		must(admin.UserGrantRole(r.ctx, user, "root"))
	}
	must(admin.AuthEnable(r.ctx))
}

func logins(r *run) {
	r.enableAuth()
	r.neighbour(func(ctx context.Context, _ *clientv3.Client, _ int) error {
		config := r.config(0)
		config.Context, config.Username, config.Password = ctx, "app", "password"
		c, err := clientv3.New(config)
		if err != nil {
			return err
		}
		defer c.Close()
		return errOf(c.Get(ctx, "/probe"))
	})
}

// watchAll starts n watchers of the data, at least one on each connection, calls then, and waits until each has had an event for each key.
func (r *run) watchAll(option clientv3.OpOption, then func()) {
	client, n, keys := r.pool("watcher"), max(r.settings["n"], r.settings["conns"]), r.settings["keys"]
	r.besideProbe(func() {
		began := time.Now()
		window, stop := context.WithTimeout(r.ctx, r.deadline())
		defer stop()
		var events atomic.Int64
		var started, done sync.WaitGroup
		started.Add(n)
		for i := range n {
			done.Go(func() {
				replies, seen := client(i).Watch(window, data, clientv3.WithPrefix(), option), 0
				started.Done()
				for reply := range replies {
					if reply.Err() != nil {
						r.countError("a watcher failed: %v", reply.Err())
					}
					events.Add(int64(len(reply.Events)))
					if seen += len(reply.Events); seen >= keys {
						return
					}
				}
			})
		}
		started.Wait()
		then()
		done.Wait()
		r.countErrors("an event is missing", n*keys-int(events.Load()))
		r.report("seconds for the events", time.Since(began).Seconds())
	})
}

func oldWatchers(r *run) {
	c := r.admin(0)
	inParallel(r.settings["keys"], 100, func(i int) error { return errOf(c.Put(r.ctx, key(data, i), value(r.settings["bytes"]))) })
	r.watchAll(clientv3.WithRev(1), func() {})
}

func deletePrefix(r *run) {
	r.fill(data, r.settings["keys"], r.settings["bytes"])
	c, s := r.client("deleter", 0), &series{name: "delete", timeout: r.deadline()}
	r.watchAll(clientv3.WithPrevKV(), func() {
		r.timed(s, time.Now(), 0, func(ctx context.Context, _ int) error { return errOf(c.Delete(ctx, data, clientv3.WithPrefix())) })
		r.percentiles(s, 100)
	})
}

// expiry gives each lease a key, and a TTL with which all end within the same second.
func expiry(r *run) {
	const batch = 100
	client, end := r.pool("neighbour"), time.Now().Add(time.Duration(r.settings["ttl"])*time.Second)
	inParallel(r.settings["leases"]/batch, 250, func(b int) error {
		c := client(b)
		var puts []clientv3.Op
		for i := range batch {
			if time.Until(end) < 2*time.Second {
				return errors.New("the leases were not granted in time: raise ttl")
			}
			lease, err := c.Grant(r.ctx, int64(time.Until(end).Seconds())+1)
			if err != nil {
				return err
			}
			puts = append(puts, clientv3.OpPut(key(data, b*batch+i), value(64), clientv3.WithLease(lease.ID)))
		}
		return errOf(c.Txn(r.ctx).Then(puts...).Commit())
	})
	time.Sleep(time.Until(end) - 1500*time.Millisecond)
	r.besideProbe(func() {
		left := int64(1)
		for window := r.window(); left > 0 && window.Err() == nil; time.Sleep(250 * time.Millisecond) {
			left = must(count(r.ctx, client(0), data)).Count
		}
		r.report("keys of expired leases left", float64(left))
		r.report("seconds after their end", time.Since(end).Seconds())
	})
}
