package main

// Strikes members, and records which calls were open on them.

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

// A strike hits the calls that are open on a member at some time between from and until.
type strike struct {
	address     string
	from, until time.Time
	recovered   time.Time // a call from before this time hangs because of an earlier fault
}

type attempt struct {
	address string
	sent    time.Time
}

// A record describes one call.
type record struct {
	client, kind string
	due, ended   time.Time
	attempts     []attempt
	err          error
}

func (c record) took() time.Duration { return c.ended.Sub(c.due) }

func (c record) wasOpenAt(s strike) bool {
	ended := c.ended
	for _, a := range slices.Backward(c.attempts) {
		if a.address == s.address && a.sent.After(s.recovered) && a.sent.Before(s.until) && ended.After(s.from) {
			return true
		}
		ended = a.sent
	}
	return false
}

// attemptTracer notes where gRPC sends each attempt. It is also the context key of the record.
type attemptTracer struct{}

func (attemptTracer) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (attemptTracer) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (attemptTracer) HandleConn(context.Context, stats.ConnStats)                       {}

func (attemptTracer) HandleRPC(ctx context.Context, event stats.RPCStats) {
	header, isHeader := event.(*stats.OutHeader)
	if c, isRecorded := ctx.Value(attemptTracer{}).(*record); isHeader && isRecorded {
		c.attempts = append(c.attempts, attempt{header.RemoteAddr.String(), time.Now()})
	}
}

type faults struct {
	*run
	admins    []*clientv3.Client // one for each member
	strikes   []strike
	recovered time.Time // from the latest fault
	counters  metrics   // summed over the processes that have been stopped

	recording sync.Mutex
	records   []record
}

func (r *run) newFaults() *faults {
	r.hasFaults = true
	f := &faults{run: r, counters: metrics{}}
	for i := range r.members {
		f.admins = append(f.admins, r.admin(i, redial))
	}
	return f
}

// clientOf has the keep-alive settings of Kubernetes' API server.
func (f *faults) clientOf(members []*member, options ...grpc.DialOption) *clientv3.Client {
	config := f.config(0, append(options, grpc.WithStatsHandler(attemptTracer{}))...)
	config.Endpoints, config.DialKeepAliveTime, config.DialKeepAliveTimeout = nil, 30*time.Second, 10*time.Second
	for _, m := range members {
		config.Endpoints = append(config.Endpoints, m.clientURL)
	}
	c := must(clientv3.New(config))
	f.cleanups = append(f.cleanups, func() { c.Close() })
	f.get(c, "connect")
	return c
}

// call makes a call, and completes and keeps its record.
func (f *faults) call(c record, client *clientv3.Client, op clientv3.Op) error {
	ctx, cancel := context.WithTimeout(context.WithValue(f.ctx, attemptTracer{}, &c), f.deadline())
	defer cancel()
	c.err = errOf(client.Do(ctx, op))
	c.ended = time.Now()
	f.recording.Lock()
	defer f.recording.Unlock()
	f.records = append(f.records, c)
	return c.err
}

// reportOpenCalls reports the calls that were open on a struck member, and returns the others.
func (f *faults) reportOpenCalls() (others []record) {
	var open []record
	for _, c := range f.records {
		if slices.ContainsFunc(f.strikes, c.wasOpenAt) {
			open = append(open, c)
			continue
		}
		others = append(others, c)
		if c.err != nil {
			f.countDisruption("%s, %s failed: %.140v", c.client, c.kind, c.err)
		}
	}
	f.report("open on the struck member: calls", float64(len(open)))
	f.reportCalls("open on the struck member", open, 100)
	return others
}

// leader waits for a running member that says that it leads.
func (f *faults) leader() (leader int) {
	f.retry("find the leader", func(ctx context.Context) error {
		for i, m := range f.members {
			if m.hasEnded() {
				continue
			}
			if s, err := f.status(ctx, i); err == nil && s.Leader == s.Header.MemberId {
				leader = i
				return nil
			}
		}
		return errors.New("no member leads")
	})
	return leader
}

// status uses the open connection. The client's own method would dial for each call.
func (f *faults) status(ctx context.Context, i int) (*pb.StatusResponse, error) {
	return pb.NewMaintenanceClient(f.admins[i].ActiveConnection()).Status(ctx, &pb.StatusRequest{})
}

func (f *faults) moveLeader(to int) {
	id := f.get(f.admins[to], "id").Header.MemberId
	f.retry("move the leader", func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		return errOf(f.admins[f.leader()].MoveLeader(ctx, id))
	})
}

func (f *faults) strike(m *member, do func()) {
	from := time.Now()
	do()
	f.strikes = append(f.strikes, strike{address(m.clientURL), from, time.Now(), f.recovered})
}

// kill keeps a member down while meanwhile runs. A call that is sent to it in this time was written
// to a connection of the dead process, so it counts as open there.
func (f *faults) kill(m *member, meanwhile func()) {
	f.strike(m, func() { m.stop(syscall.SIGKILL); meanwhile() })
}

// restart stops member i as planned. Calls that reach it while it stops do not count as open on it.
func (f *faults) restart(i int) {
	f.strike(f.members[i], func() {})
	f.members[i].stop(syscall.SIGTERM)
	f.revive(i)
}

// revive starts member i, waits until it has caught up, and then for the scenario's pause.
func (f *faults) revive(i int) {
	f.start(f.members[i], "existing")
	f.get(f.admins[i], "ready")
	f.pause()
}

func (f *faults) pause() {
	f.recovered = time.Now()
	f.wait(time.Duration(f.settings["pause"]) * time.Millisecond)
}

// saveCounters has to be called before a member ends, because its counters end with it.
func (f *faults) saveCounters(m *member) {
	f.counters.add(f.scrape(m), "quorate_proposals_retried_total", "quorate_repairs_total",
		"quorate_scrub_findings_total", "quorate_backup_gaps_total", "quorate_audit_lines_dropped_total")
}

func (f *faults) reportCounters() {
	for _, m := range f.members {
		f.saveCounters(m)
	}
	for _, name := range slices.Sorted(maps.Keys(f.counters)) {
		f.report(name, f.counters[name])
	}
}
