// Package testmember starts a throwaway member for a test.
package testmember

import (
	"cmp"
	"context"
	"net"
	"os"
	"os/exec"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Start runs $QUORATE, or else quorate from PATH, until the test ends, and returns a client of it.
func Start(t *testing.T) *clientv3.Client {
	t.Helper()
	free, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	url := "http://" + free.Addr().String()
	free.Close()

	member := exec.CommandContext(t.Context(), cmp.Or(os.Getenv("QUORATE"), "quorate"),
		"--data-dir", t.TempDir(), "--unsafe-no-fsync", "--log-level", "error",
		"--listen-client-urls", url, "--advertise-client-urls", url,
		"--listen-peer-urls", "http://127.0.0.1:0")
	member.Env = []string{} // ETCD_* and QUORATE_* may hold the settings of a real member.
	member.Stderr = t.Output()
	if err := member.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { member.Wait() })

	client, err := clientv3.New(clientv3.Config{Endpoints: []string{url}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if _, err := client.Get(ctx, "ready"); err != nil { // The call waits until the member serves.
		t.Fatal("the member has not started: ", err)
	}
	return client
}
