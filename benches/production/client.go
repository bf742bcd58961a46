package main

// Connections of the official client.

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func (r *run) config(i int, options ...grpc.DialOption) clientv3.Config {
	files := transport.TLSInfo{CertFile: r.file("root.crt"), KeyFile: r.file("root.key"), TrustedCAFile: r.file("ca.crt")}
	return clientv3.Config{Endpoints: []string{r.members[i].clientURL}, TLS: must(files.ClientConfig()),
		Context: r.ctx, Logger: zap.NewNop(), DialOptions: options}
}

// admin connects to member i, for work that is not measured.
func (r *run) admin(i int, options ...grpc.DialOption) *clientv3.Client {
	c := must(clientv3.New(r.config(i, options...)))
	r.cleanups = append(r.cleanups, func() { c.Close() })
	return c
}

// client connects to member i, and counts as errors what the library hides: lost connections, and calls that it repeats.
func (r *run) client(who string, i int) *clientv3.Client {
	var dials atomic.Int64
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err == nil && dials.Add(1) > 1 {
			r.countDisruption("%s lost its connection", who)
		}
		if mbit := r.settings["mbit"]; err == nil && mbit > 0 {
			conn = &slowLink{Conn: conn, mbit: mbit}
		}
		return conn, err
	}
	attempt := func(ctx context.Context, method string, in, out any, conn *grpc.ClientConn,
		invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		err := invoke(ctx, method, in, out, conn, options...)
		if status.Code(err) == codes.Unavailable && r.ctx.Err() == nil {
			r.countDisruption("%s, an attempt: %.140s", who, status.Convert(err).Message())
		}
		return err
	}
	options := []grpc.DialOption{grpc.WithContextDialer(dial), grpc.WithChainUnaryInterceptor(attempt)}
	if window := int32(r.settings["window"]) << 10; window > 0 {
		options = append(options, grpc.WithStaticStreamWindowSize(window), grpc.WithStaticConnWindowSize(window))
	}
	if r.isSoak() { // After a long kill, gRPC's default backoff would idle for up to two minutes.
		options = append(options, grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: 20 * time.Second,
			Backoff: backoff.Config{BaseDelay: 2 * time.Second, Multiplier: 1, Jitter: 0.5, MaxDelay: 2 * time.Second}}))
	}
	c := r.admin(i, options...)
	r.get(c, "connect")
	return c
}

// retry repeats work that is not measured until it succeeds. It fails the run after ten minutes.
func (r *run) retry(what string, do func(context.Context) error) { check(r.tryRepeatedly(what, do)) }

func (r *run) tryRepeatedly(what string, do func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(r.ctx, 10*time.Minute)
	defer cancel()
	for {
		err := do(ctx)
		if err == nil {
			return nil
		}
		if !sleep(ctx, 50*time.Millisecond) {
			return fmt.Errorf("%s: %w", what, err)
		}
	}
}

// get is a read that waits for a member that is starting or has no leader.
func (r *run) get(c *clientv3.Client, key string, options ...clientv3.OpOption) (reply *clientv3.GetResponse) {
	r.retry("get "+key, func(ctx context.Context) (err error) {
		reply, err = c.Get(ctx, key, options...)
		return err
	})
	return reply
}

// A slowLink reads steadily, at the speed of a network.
type slowLink struct {
	net.Conn
	mbit int
	owed time.Duration
}

func (l *slowLink) Read(buffer []byte) (int, error) {
	n, err := l.Conn.Read(buffer)
	if l.owed += time.Duration(n * 8000 / l.mbit); l.owed > 2*time.Millisecond {
		began := time.Now()
		time.Sleep(l.owed)
		l.owed -= time.Since(began)
	}
	return n, err
}
