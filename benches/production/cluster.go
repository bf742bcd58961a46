package main

// Starts and stops members.

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// gRPC's default backoff would idle for seconds after a refused connection.
var redial = grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: 20 * time.Second,
	Backoff: backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1, MaxDelay: 50 * time.Millisecond}})

// sharedDir stands for {dir} in the flags of -flag. It lasts as long as its cluster.
const sharedDir = "shared"

type member struct {
	name, dir                   string
	clientURL, peerURL, httpURL string
	*process                    // the latest
}

func (r *run) file(name string) string { return filepath.Join(r.dir, name) }

func freeURLs(count int) (urls []string) {
	for range count {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		defer listener.Close() // only at the end, so that the ports differ
		urls = append(urls, "https://"+listener.Addr().String())
	}
	return urls
}

// syncDisk waits for a disk that may still be writing or freeing earlier files.
func (r *run) syncDisk() {
	dir := must(os.Open(r.dir))
	defer dir.Close()
	check(unix.Syncfs(int(dir.Fd())))
}

// startCluster returns when each member answers.
func (r *run) startCluster() {
	r.syncDisk()
	r.ctx, r.cancel = context.WithCancelCause(r.ctx)
	limit := 2*r.duration() + r.deadline() + 3*time.Minute + time.Duration(r.settings["mb"])*time.Second/4
	timer := time.AfterFunc(limit, func() { r.cancel(fmt.Errorf("not finished after %v", limit)) })
	r.cleanups = append(r.cleanups, func() {
		timer.Stop()
		r.cancel(nil)
		for _, p := range r.processes {
			<-p.ended
		}
		for _, m := range r.members {
			check(os.RemoveAll(m.dir))
		}
		check(os.RemoveAll(r.file(sharedDir)))
	})
	check(os.Mkdir(r.file(sharedDir), 0o700))
	r.addMembers(r.settings["members"])
	for _, m := range r.members {
		r.start(m, "new")
	}
	r.phase("", func() {
		for i := range r.members {
			must(r.admin(i, redial).Get(r.ctx, "ready"))
		}
	})
}

func (r *run) addMembers(count int) {
	for urls := range slices.Chunk(freeURLs(3*count), 3) {
		name := fmt.Sprint("m", len(r.members))
		r.members = append(r.members, &member{name: name, dir: r.file(name), clientURL: urls[0], peerURL: urls[1], httpURL: urls[2]})
	}
}

func (r *run) start(m *member, clusterState string) {
	m.process = r.spawn(m.name, false, append([]string{r.binary, "--initial-cluster-state=" + clusterState}, r.flags(m)...)...)
}

// identity is the flags that a member shares with a restore.
func (r *run) identity(m *member) []string {
	var peers []string
	for _, peer := range r.members {
		peers = append(peers, peer.name+"="+peer.peerURL)
	}
	return []string{"--name=" + m.name, "--data-dir=" + m.dir,
		"--initial-advertise-peer-urls=" + m.peerURL, "--initial-cluster=" + strings.Join(peers, ",")}
}

// flags are those of kubeadm, a larger quota, and those of -flag.
func (r *run) flags(m *member) []string {
	flags := append(r.identity(m), "--listen-client-urls="+m.clientURL, "--advertise-client-urls="+m.clientURL,
		"--listen-peer-urls="+m.peerURL, fmt.Sprint("--quota-backend-bytes=", max(8<<30, r.settings["mb"]*2e6)),
		"--snapshot-count=10000", "--watch-progress-notify-interval=5s")
	for _, prefix := range []string{"--", "--peer-"} {
		flags = append(flags, prefix+"client-cert-auth=true", prefix+"trusted-ca-file="+r.file("ca.crt"),
			prefix+"cert-file="+r.file("member.crt"), prefix+"key-file="+r.file("member.key"))
	}
	if r.settings["split"] > 0 {
		flags = append(flags, "--listen-client-http-urls="+m.httpURL)
	}
	placeholders := strings.NewReplacer("{dir}", r.file(sharedDir), "{member}", m.name)
	for _, extra := range r.extraFlags {
		flags = append(flags, placeholders.Replace(extra))
	}
	return flags
}
