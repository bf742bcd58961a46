// Package tests runs the programs of docs/guide.md against members of the binary $QUORATE.
// $PYTHON names an interpreter with the packages of requirements.txt.
package tests

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const patience = time.Minute

// bin holds the Go programs and a link to quorate.
var bin string

func TestMain(m *testing.M) {
	if !filepath.IsAbs(os.Getenv("QUORATE")) {
		log.Fatal("set QUORATE to the absolute path of the binary, or run scripts/test examples")
	}
	bin = must(os.MkdirTemp("", "examples"))
	defer os.RemoveAll(bin)
	if output, err := exec.Command("go", "build", "-buildvcs=false", "-o", bin, "../...").CombinedOutput(); err != nil {
		log.Panicf("%v\n%s", err, output)
	}
	if err := os.Symlink(os.Getenv("QUORATE"), filepath.Join(bin, "quorate")); err != nil {
		log.Panic(err)
	}
	os.Setenv("PATH", bin+":"+os.Getenv("PATH"))
	m.Run()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func read(path string) string { return string(must(os.ReadFile(path))) }

func eventually(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !holds(); time.Sleep(25 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting for ", what)
		}
	}
}

// A process has its own process group, which is killed when the test ends.
type process struct {
	t              *testing.T
	command        *exec.Cmd
	stdout, stderr string // paths
	done           chan struct{}
}

func start(t *testing.T, words ...string) *process {
	t.Helper()
	dir := t.TempDir()
	p := &process{t, exec.Command("env", words...), dir + "/stdout", dir + "/stderr", make(chan struct{})}
	stdout, stderr := must(os.Create(p.stdout)), must(os.Create(p.stderr))
	defer stdout.Close()
	defer stderr.Close()
	p.command.Stdout, p.command.Stderr = stdout, stderr
	p.command.Env = []string{"PATH=" + os.Getenv("PATH")}
	p.command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := p.command.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		p.command.Wait()
		close(p.done)
	}()
	t.Cleanup(func() {
		p.kill()
		if t.Failed() {
			t.Logf("%q\n%s%s", words, read(p.stdout), read(p.stderr))
		}
	})
	return p
}

func (p *process) ended() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

func (p *process) signal(signal syscall.Signal) {
	if !p.ended() {
		syscall.Kill(-p.command.Process.Pid, signal)
	}
}

func (p *process) kill() {
	p.signal(syscall.SIGKILL)
	<-p.done
}

// succeeds waits for the exit code 0, and returns the last line.
func (p *process) succeeds() string {
	p.t.Helper()
	eventually(p.t, "an exit", p.ended)
	if !p.command.ProcessState.Success() {
		p.t.Fatal(p.command, ": ", p.command.ProcessState)
	}
	return p.lastLine()
}

func (p *process) lastLine() string {
	text := strings.TrimSpace(read(p.stdout))
	return text[strings.LastIndex(text, "\n")+1:]
}

// shows waits until the last line begins with prefix, and returns the rest of that line.
func (p *process) shows(prefix string) (rest string) {
	p.t.Helper()
	eventually(p.t, prefix, func() (found bool) {
		rest, found = strings.CutPrefix(p.lastLine(), prefix)
		return found
	})
	return rest
}

func (p *process) logs(text string) {
	p.t.Helper()
	eventually(p.t, text, func() bool { return strings.Contains(read(p.stderr), text) })
}

var usedAddresses sync.Map

// freeAddress stays below the ephemeral ports, which a connection could take during a restart.
func freeAddress() string {
	for range 1000 {
		address := fmt.Sprint("127.0.0.1:", 10000+rand.N(20000))
		if _, used := usedAddresses.LoadOrStore(address, true); used {
			continue
		}
		if listener, err := net.Listen("tcp", address); err == nil {
			listener.Close()
			return address
		}
	}
	panic("no free port")
}

type cluster struct {
	*clientv3.Client
	t           *testing.T
	dir         string
	urls, peers []string
	members     []*process
}

func newCluster(t *testing.T, size int) *cluster {
	c := &cluster{t: t, dir: t.TempDir(), members: make([]*process, size)}
	for i := range size {
		c.urls = append(c.urls, "http://"+freeAddress())
		c.peers = append(c.peers, fmt.Sprintf("m%d=http://%s", i, freeAddress()))
	}
	for i, url := range c.urls {
		c.startMember(i, url)
	}
	c.Client = must(clientv3.New(clientv3.Config{Endpoints: c.urls, Logger: zap.NewNop()}))
	t.Cleanup(func() { c.Close() })
	c.do(clientv3.OpGet("ready"))
	return c
}

func (c *cluster) startMember(i int, url string, flags ...string) {
	name, peer, _ := strings.Cut(c.peers[i], "=")
	c.members[i] = start(c.t, append([]string{"quorate", "--name", name, "--data-dir", filepath.Join(c.dir, name),
		"--listen-client-urls", url, "--advertise-client-urls", url, "--log-level", "warn",
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
		"--initial-cluster", strings.Join(c.peers, ",")}, flags...)...)
}

func (c *cluster) run(words ...string) *process {
	return start(c.t, append([]string{"ENDPOINTS=" + strings.Join(c.urls, ",")}, words...)...)
}

func (c *cluster) ctx() context.Context {
	ctx, cancel := context.WithTimeout(c.t.Context(), patience)
	c.t.Cleanup(cancel)
	return ctx
}

// do repeats an idempotent operation until it succeeds.
func (c *cluster) do(op clientv3.Op) (response clientv3.OpResponse) {
	c.t.Helper()
	eventually(c.t, "an answer about "+string(op.KeyBytes()), func() bool {
		var err error
		response, err = c.Do(c.ctx(), op)
		return err == nil
	})
	return response
}

// queue waits until prefix has count keys, and returns them, the oldest first.
func (c *cluster) queue(prefix string, count int64) (list *clientv3.GetResponse) {
	c.t.Helper()
	order := clientv3.WithSort(clientv3.SortByCreateRevision, clientv3.SortAscend)
	eventually(c.t, fmt.Sprint(count, " keys below ", prefix), func() bool {
		list = c.do(clientv3.OpGet(prefix, clientv3.WithPrefix(), order)).Get()
		return list.Count == count
	})
	return list
}

// unseen restarts a sole member at a URL that no program knows, calls change, and restarts it as before.
func (c *cluster) unseen(change func()) {
	for _, url := range []string{"http://" + freeAddress(), c.urls[0]} {
		c.members[0].kill()
		c.startMember(0, url)
		c.SetEndpoints(url)
		if url != c.urls[0] {
			change()
		}
	}
}
