package tests

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestConfig(t *testing.T) {
	t.Parallel()
	for name, words := range map[string][]string{
		"go":     {"config"},
		"python": {os.Getenv("PYTHON"), "../config/config.py"},
		"curl":   {"../config/config.sh"},
	} {
		t.Run(name, func(t *testing.T) {
			if words[0] == "" {
				t.Fatal("set PYTHON, or leave this test out with -skip TestConfig/python")
			}
			t.Parallel()
			c := newCluster(t, 1)
			c.urls = append(c.urls, "http://"+freeAddress()) // a member that is down
			p := c.run(words...)
			expect := func(settings string, loads int) {
				t.Helper()
				p.shows(settings)
				if got := strings.Count(read(p.stderr), "loaded revision"); got != loads {
					t.Fatalf("loaded %d times, want %d", got, loads)
				}
			}
			expect(`{}`, 1)
			c.do(clientv3.OpPut("/config0", "outside"))
			c.do(clientv3.OpPut("/config/a", `two "words"`))
			c.do(clientv3.OpPut("/config/b", ""))
			expect(`{"/config/a":"two \"words\"","/config/b":""}`, 1)

			c.unseen(func() {
				c.do(clientv3.OpDelete("/config/a"))
				c.do(clientv3.OpPut("/config/c", "3"))
			})
			expect(`{"/config/b":"","/config/c":"3"}`, 1)

			c.unseen(func() {
				c.do(clientv3.OpDelete("/config/c"))
				revision := c.do(clientv3.OpPut("/config/d", "4")).Put().Header.Revision
				must(c.Compact(c.ctx(), revision, clientv3.WithCompactPhysical()))
			})
			expect(`{"/config/b":"","/config/d":"4"}`, 2)
			c.do(clientv3.OpDelete("/config/", clientv3.WithPrefix()))
			expect(`{}`, 2)
		})
	}
}

func TestConfigAfterALostQuorum(t *testing.T) {
	t.Parallel()
	for name, words := range map[string][]string{
		"go":     {"config"},
		"python": {os.Getenv("PYTHON"), "../config/config.py"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, 3)
			p := c.run(words...)
			c.SetEndpoints(c.urls[2])
			c.do(clientv3.OpPut("/config/db", "old"))
			// A member answers before its own WAL has the write, so a kill could lose the old value.
			c.members[2].signal(syscall.SIGTERM)
			eventually(t, "the member's exit", c.members[2].ended)
			c.SetEndpoints(c.urls[0])
			c.do(clientv3.OpPut("/config/binary", "\xff"))
			c.do(clientv3.OpPut("/config/db", "lost"))
			eventually(t, "the lost value", func() bool { return strings.Contains(p.lastLine(), "lost") })
			c.members[0].kill()
			c.members[1].kill()
			c.startMember(2, c.urls[2], "--force-new-cluster")
			p.shows(`{"/config/db":"old"}`)
		})
	}
}

func TestCounterCountsEachRequestOnce(t *testing.T) {
	t.Parallel()
	const requests = 6
	c := newCluster(t, 1)
	var pairs [][2]*process
	for id := range requests {
		pairs = append(pairs, [2]*process{c.run("counter", fmt.Sprint(id)), c.run("counter", fmt.Sprint(id))})
	}
	seen := map[string]bool{}
	for _, pair := range pairs {
		first, second := pair[0].succeeds(), pair[1].succeeds()
		if first != second || seen[first] {
			t.Fatalf("one ID got %s and %s, after %v", first, second, seen)
		}
		seen[first] = true
	}
	if got := c.run("counter", "last").succeeds(); got != fmt.Sprint(requests+1) {
		t.Fatal("the last request got ", got)
	}
}

func TestRegistryFollowsExpiryAndShutdown(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	list := c.run("registry", "web")
	a, b := c.run("registry", "web", "a:80"), c.run("registry", "web", "b:80")
	c.run("registry", "web2", "c:80").shows("registered")
	list.shows("[a:80 b:80]")
	a.signal(syscall.SIGSTOP)
	list.shows("[b:80]")
	a.signal(syscall.SIGCONT)
	list.shows("[a:80 b:80]")

	key := b.shows("registered ")
	b.signal(syscall.SIGTERM)
	b.succeeds()
	if c.do(clientv3.OpGet(key)).Get().Count != 0 {
		t.Fatal("a shutdown has left ", key)
	}
	list.shows("[a:80]")
}

func TestLockFencesAFormerHolder(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	gates := t.TempDir()
	const job = `until [ -e "$0" ]; do sleep 0.1; done; printf %s "$FENCING_TOKEN"`
	token := func(p *process) int { return must(strconv.Atoi(p.shows("locked with token "))) }
	a := c.run("lock", "sh", "-c", job, gates+"/a")
	first := token(a)
	// This job runs in a child of the command. The first such child holds a file lock while it lives.
	const parent = `[ -e "$1.held" ] || exec 9>"$1.held"; flock 9 && touch "$1.began"; sh -c "$0" "$1"; exit`
	b := c.run("lock", "sh", "-c", parent, job, gates+"/b")
	holder := c.queue("/locks/", 2).Kvs[0]
	if b.lastLine() != "" {
		t.Fatal("both hold the lock")
	}

	// Its lease lives on, so only the comparison can stop the former holder.
	c.do(clientv3.OpDelete(string(holder.Key)))
	second := token(b)
	must(os.Create(gates + "/a")).Close()
	a.logs("the lock is lost")
	if c.do(clientv3.OpGet("/report")).Get().Count != 0 {
		t.Fatal("the former holder has written")
	}

	// The loss of the lease ends a job that would never finish.
	eventually(t, "the job", func() bool { _, err := os.Stat(gates + "/b.began"); return err == nil })
	must(c.Revoke(c.ctx(), clientv3.LeaseID(c.queue("/locks/", 2).Kvs[0].Lease)))
	b.logs("signal: killed")
	c.run("flock", gates+"/b.held", "true").succeeds()
	a.succeeds()
	third, report := token(a), string(c.queue("/report", 1).Kvs[0].Value)
	if first >= second || second >= third || report != fmt.Sprint(third) {
		t.Fatalf("tokens %d, %d and %d, report %q", first, second, third, report)
	}
	// Its next job has a process group of its own, which the end of the test would miss.
	must(os.Create(gates + "/b")).Close()
	b.succeeds()
}

func TestElectionSkipsACandidateWithoutKey(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1)
	token := func(p *process) int { return must(strconv.Atoi(p.shows("leading with token "))) }
	leader := c.run("election", "leader")
	first := token(leader)
	stale := c.run("election", "stale")
	c.queue("/elections/", 2)
	heir := c.run("election", "heir")
	queue := c.queue("/elections/", 3).Kvs

	c.do(clientv3.OpDelete(string(queue[1].Key)))
	leader.signal(syscall.SIGTERM)
	leader.succeeds()
	second := token(heir)
	stale.logs("the leadership is lost")
	if stale.lastLine() != "" {
		t.Fatal("a candidate without a key has led")
	}

	must(c.Revoke(c.ctx(), clientv3.LeaseID(c.queue("/elections/", 2).Kvs[0].Lease)))
	third := token(stale)
	c.queue("/elections/", 2) // The deposed leader campaigns again.
	if writer := string(c.queue("/schedule", 1).Kvs[0].Value); writer != "stale" || first >= second || second >= third {
		t.Fatalf("tokens %d, %d and %d, last writer %s", first, second, third, writer)
	}
}

func TestProgramsOutliveTheRaftLeader(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3)
	config, list, candidate := c.run("config"), c.run("registry", "web"), c.run("election", "a")
	c.run("registry", "web", "a:80")
	gate := t.TempDir() + "/gate"
	lock := c.run("lock", "sh", "-c", `until [ -e "$0" ]; do sleep 0.1; done`, gate)
	config.shows("{}")
	list.shows("[a:80]")
	candidate.shows("leading")
	lock.shows("locked")

	eventually(t, "a leader to kill", func() bool {
		for i, url := range c.urls {
			if status, err := c.Status(c.ctx(), url); err == nil && status.Leader == status.Header.MemberId {
				c.members[i].kill()
				return true
			}
		}
		return false
	})
	c.do(clientv3.OpPut("/config/a", "1"))
	config.shows(`{"/config/a":"1"}`)
	c.run("registry", "web", "b:80")
	list.shows("[a:80 b:80]")
	c.do(clientv3.OpDelete("/schedule"))
	c.queue("/schedule", 1)
	must(os.Create(gate)).Close()
	lock.succeeds()
}
