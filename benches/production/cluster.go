package main

// Starts and stops members.

import (
	"context"
	"fmt"
	"os"
	"os/exec"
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
	binary, version             string   // version is the output of --version
	listenPeerURL               string   // differs from peerURL behind a relay
	ownFlags                    []string // of the scenario
	volume                      string   // where its own file system is mounted, if it has one
	syncs                       syncGate // used with the setting sync
	*process                             // the latest
}

func (r *run) file(name string) string { return filepath.Join(r.dir, name) }

func (m *member) isQuorate() bool { return strings.Contains(strings.ToLower(m.version), "quorate") }

func address(url string) string { return strings.TrimPrefix(url, "https://") }

// reserveURL binds a port without listening on it. A member can listen there, but the kernel
// assigns it to nobody else, even while the member is down.
func (r *run) reserveURL() string {
	socket := must(unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0))
	r.reserved = append(r.reserved, socket)
	check(unix.Bind(socket, &unix.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	check(unix.SetsockoptInt(socket, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1))
	return fmt.Sprint("https://127.0.0.1:", must(unix.Getsockname(socket)).(*unix.SockaddrInet4).Port)
}

// timeLimit ends a run that hangs.
func (r *run) timeLimit() time.Duration {
	s := r.settings
	stops := s["kills"] + s["restarts"]*s["members"]
	seconds := 180 + 2*s["seconds"] + s["deadline"] + s["mb"]/4 + s["scrub"] + 2*s["every"] +
		2*s["warmup"]*s["retention"] + stops*(30+s["pause"]/1000)
	return time.Duration(seconds) * time.Second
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
	limit := r.timeLimit()
	timer := time.AfterFunc(limit, func() { r.cancel(fmt.Errorf("not finished after %v", limit)) })
	r.cleanups = append(r.cleanups, func() {
		timer.Stop()
		r.cancel(nil)
		for _, p := range r.processes {
			<-p.ended
		}
		for _, m := range r.members {
			m.removeVolume()
			check(os.RemoveAll(m.dir))
		}
		for _, socket := range r.reserved {
			unix.Close(socket)
		}
		check(os.RemoveAll(r.file(sharedDir)))
	})
	check(os.Mkdir(r.file(sharedDir), 0o700))
	r.addMembers(r.settings["members"])
	r.mountVolumes()
	for _, m := range r.members {
		m.ownFlags = slices.Concat(r.churnFlags(), r.soakFlags(m), r.limitFlags(m))
		r.start(m, "new")
	}
	if r.settings["relay"] > 0 {
		r.startRelays()
	}
	r.phase("", func() {
		for i := range r.members {
			r.get(r.admin(i, redial), "ready")
		}
	})
}

func (r *run) addMembers(count int) {
	binaries := strings.Split(r.binary, ",")
	for range count {
		name := fmt.Sprint("m", len(r.members))
		m := &member{name: name, dir: r.file(name), binary: binaries[len(r.members)%len(binaries)],
			clientURL: r.reserveURL(), peerURL: r.reserveURL()}
		// A program that fails here fails at its start too, where its log is kept.
		version, _ := exec.CommandContext(r.ctx, m.binary, "--version").Output()
		m.version, m.listenPeerURL, m.httpURL = string(version), m.peerURL, m.clientURL
		if r.settings["relay"] > 0 {
			m.listenPeerURL = r.reserveURL()
		}
		if r.settings["split"] > 0 {
			m.httpURL = r.reserveURL()
		}
		r.members = append(r.members, m)
	}
}

func (r *run) start(m *member, clusterState string) {
	spawn := func() *process {
		return r.spawn(m.name, false, append([]string{m.binary, "--initial-cluster-state=" + clusterState}, r.flags(m)...)...)
	}
	if r.settings["sync"] > 0 {
		m.process = m.syncs.guard(spawn)
	} else {
		m.process = spawn()
	}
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
		"--listen-peer-urls="+m.listenPeerURL, "--snapshot-count=10000")
	if r.settings["small"] == 0 { // disks that fill are tried with the default quota
		flags = append(flags, fmt.Sprint("--quota-backend-bytes=", max(8<<30, r.settings["mb"]*2e6)))
	}
	if strings.Contains(m.version, "etcd Version: 3.5.") {
		flags = append(flags, "--experimental-watch-progress-notify-interval=5s")
	} else {
		flags = append(flags, "--watch-progress-notify-interval=5s")
	}
	flags = append(flags, m.ownFlags...)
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
