package main

// Starts and stops members.

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// ownSession makes Linux schedule a process as a service of its own, and end it with this program.
var ownSession = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}

type member struct {
	name, dir                   string
	clientURL, peerURL, httpURL string
	pid                         int
	peakKiB                     atomic.Int64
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

// startCluster returns when each member answers.
func (r *run) startCluster(binary, logPrefix string) {
	// The disk may still be freeing the files of the run before.
	dir := must(os.Open(r.dir))
	defer dir.Close()
	check(unix.Syncfs(int(dir.Fd())))

	ctx, cancel := context.WithCancelCause(r.ctx)
	r.ctx = ctx
	limit := r.duration() + 3*time.Minute
	timer := time.AfterFunc(limit, func() { cancel(fmt.Errorf("not finished after %v", limit)) })
	r.cleanups = append(r.cleanups, func() { timer.Stop() })
	var peers []string
	for urls := range slices.Chunk(freeURLs(3*r.settings["members"]), 3) {
		name := fmt.Sprint("m", len(peers))
		r.members = append(r.members, &member{name: name, dir: r.file(name), clientURL: urls[0], peerURL: urls[1], httpURL: urls[2]})
		peers = append(peers, name+"="+urls[1])
	}
	for _, m := range r.members {
		log := must(os.Create(logPrefix + "-" + m.name + ".log"))
		defer log.Close()
		cmd := exec.CommandContext(ctx, binary, r.flags(m, peers)...)
		cmd.Stderr, cmd.SysProcAttr = log, ownSession
		// The caller's settings may name the files of a real member.
		cmd.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
			return strings.HasPrefix(variable, "ETCD_") || strings.HasPrefix(variable, "QUORATE_")
		})
		check(cmd.Start())
		m.pid = cmd.Process.Pid
		ended := make(chan struct{})
		go func() {
			cmd.Wait()
			cancel(fmt.Errorf("member %s ended (%v), and logged last: %s", m.name, cmd.ProcessState, lastLine(log.Name())))
			close(ended)
		}()
		go m.monitorMemory(ctx, cancel)
		r.cleanups = append(r.cleanups, func() { cancel(nil); <-ended; check(os.RemoveAll(m.dir)) })
	}
	// gRPC's default backoff would idle for seconds after a refused connection.
	redial := grpc.WithConnectParams(grpc.ConnectParams{MinConnectTimeout: 20 * time.Second,
		Backoff: backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1, MaxDelay: 50 * time.Millisecond}})
	for i := range r.members {
		must(r.admin(i, redial).Get(ctx, "ready"))
	}
}

// flags are those of kubeadm, and a larger quota.
func (r *run) flags(m *member, peers []string) []string {
	flags := []string{"--name=" + m.name, "--data-dir=" + m.dir,
		"--listen-client-urls=" + m.clientURL, "--advertise-client-urls=" + m.clientURL,
		"--listen-peer-urls=" + m.peerURL, "--initial-advertise-peer-urls=" + m.peerURL,
		"--initial-cluster=" + strings.Join(peers, ","), "--quota-backend-bytes=8589934592",
		"--snapshot-count=10000", "--watch-progress-notify-interval=5s"}
	for _, prefix := range []string{"--", "--peer-"} {
		flags = append(flags, prefix+"client-cert-auth=true", prefix+"trusted-ca-file="+r.file("ca.crt"),
			prefix+"cert-file="+r.file("member.crt"), prefix+"key-file="+r.file("member.key"))
	}
	if r.settings["split"] > 0 {
		flags = append(flags, "--listen-client-http-urls="+m.httpURL)
	}
	return flags
}

func lastLine(path string) string {
	content, err := os.ReadFile(path)
	if err != nil {
		return err.Error()
	}
	text := strings.TrimSpace(string(content))
	return text[strings.LastIndexByte(text, '\n')+1:]
}
