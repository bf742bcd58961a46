// Package store has what the programs share: a client, a watch that resumes, and a lease.
package store

import (
	"context"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Timeout is the deadline of one call. It leaves time for a leader change.
const Timeout = 5 * time.Second

// Run calls program with a client of $ENDPOINTS, and a context that Ctrl-C or SIGTERM cancels.
func Run(program func(context.Context, *clientv3.Client) error) {
	if os.Getenv("ENDPOINTS") == "" {
		log.Fatal("set ENDPOINTS to the members' client URLs, separated by commas")
	}
	config := clientv3.Config{
		Endpoints:            strings.Split(os.Getenv("ENDPOINTS"), ","),
		DialKeepAliveTime:    10 * time.Second, // Pings detect a frozen member.
		DialKeepAliveTimeout: Timeout,
	}
	if ca := os.Getenv("CACERT"); ca != "" {
		files := transport.TLSInfo{TrustedCAFile: ca, CertFile: os.Getenv("CERT"), KeyFile: os.Getenv("KEY")}
		var err error
		if config.TLS, err = files.ClientConfig(); err != nil {
			log.Fatal(err)
		}
	}
	client, err := clientv3.New(config)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // A second signal ends the process at once.
	if err := program(ctx, client); err != nil {
		log.Fatal(err)
	}
}

// retry repeats attempt until it succeeds or ctx ends.
func retry(ctx context.Context, attempt func() error) {
	for ctx.Err() == nil {
		err := attempt()
		if err == nil || ctx.Err() != nil {
			return
		}
		log.Print("trying again: ", err)
		time.Sleep(500 * time.Millisecond)
	}
}
