package main

// Large stores: load, restart, compaction and scrub; backup, restore, join and repair.

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"
)

const podsPerTxn = 40

func large(r *run) {
	r.needDisk(1.1)
	m, k := r.members[0], r.newKube(0)
	k.fillPods()
	load := func(name string) { r.phase(name, func() { k.load(r.fixedRate) }) }
	start := func(name string) { r.step(name, func() { r.start(m, "new"); k.checkPods(0) }) }
	load("kube")
	r.step("stop", func() { m.stop(syscall.SIGTERM) })
	start("start")
	m.stop(syscall.SIGTERM)
	evict(m.dir)
	start("cold start")
	load("cold kube")
	m.stop(syscall.SIGKILL)
	start("start after SIGKILL")

	r.awaitIdle(2 * time.Minute) // a start reads ahead, which would count as the work of the compactions
	c := r.admin(0)
	compact := func() { r.compactAll(c) }
	r.step("compaction of the last writes", compact)
	k.putPods(c, len(k.pods.revisions)/20/podsPerTxn, func(int) int { return k.pods.next() })
	r.awaitIdle(time.Minute)
	r.step("compaction of 5 %", compact)
	if m.isQuorate() && r.settings["scrub"] > 0 {
		k.scrub(m)
	}
}

// compactAll drops all history, and waits until its rows are deleted.
func (r *run) compactAll(c *clientv3.Client) {
	must(c.Compact(r.ctx, must(c.Put(r.ctx, compactKey, "")).Header.Revision, clientv3.WithCompactPhysical()))
}

// scrub restarts the member with a scrub that is due, and waits for its end or for the time limit.
func (k *kube) scrub(m *member) {
	m.stop(syscall.SIGTERM)
	m.ownFlags = []string{"--scrub-interval=1s"}
	started := float64(time.Now().UnixMilli()) / 1000
	k.start(m, "new")
	k.checkPods(0)
	k.step("scrub", func() {
		var now metrics
		finished := 0.0
		for end := time.Now().Add(time.Duration(k.settings["scrub"]) * time.Second); finished == 0 && time.Now().Before(end); {
			k.wait(500 * time.Millisecond)
			if now = k.scrape(m); now.need("quorate_scrub_last_success_timestamp_seconds") > started {
				finished = 1
			}
		}
		k.report("finished (1 is yes)", finished)
		k.report("MB read", now.need("quorate_scrub_read_bytes_total")/1e6)
		k.countErrors("damage was found", int(now.need("quorate_scrub_findings_total")))
	})
}

// saveSynced writes a file with one sync at its end, as etcdctl does, and returns the time taken.
func saveSynced(path string, open func() io.ReadCloser) time.Duration {
	began := time.Now()
	from, to := open(), must(os.Create(path))
	defer from.Close()
	defer to.Close()
	// The wrappers keep the file system from sharing blocks instead of copying them.
	must(io.CopyBuffer(struct{ io.Writer }{to}, struct{ io.Reader }{from}, make([]byte, 1<<20)))
	check(to.Sync())
	return time.Since(began)
}

// saveAndCopy compares the snapshot of an idle member with a copy of the saved file.
func (r *run) saveAndCopy() {
	saved, copied, c := r.file("saved.db"), r.file("copied.db"), r.admin(0)
	defer r.syncDisk()
	defer os.Remove(saved)
	defer os.Remove(copied)
	r.awaitIdle(10 * time.Second)
	r.syncDisk()
	var save time.Duration
	r.step("snapshot save", func() {
		save = saveSynced(saved, func() io.ReadCloser { return must(c.SnapshotWithVersion(r.ctx)).Snapshot })
	})
	r.phase("synced copy", func() {
		took := saveSynced(copied, func() io.ReadCloser { return must(os.Open(saved)) })
		r.report("s", took.Seconds())
		r.report("snapshot save / copy", save.Seconds()/took.Seconds())
	})
}

func transfer(r *run) {
	r.needDisk(4) // the leader's store, the snapshot on both sides, and the new member's store
	m, k := r.members[0], r.newKube(0)
	k.fillPods()
	if r.settings["backup"] > 0 {
		backUpAndRestore(r, k, m)
	}

	k.join()
	if m.isQuorate() && r.members[1].isQuorate() {
		k.repair(r.members[1])
	}
}

// join adds a learner. As a voter, the new member would stop all writes until it has the snapshot.
func (k *kube) join() {
	k.stepBesideWrites("join", func() {
		leader := k.admin(0)
		k.addMembers(1)
		must(leader.MemberAddAsLearner(k.ctx, []string{k.members[1].peerURL}))
		defer k.reportPeak(k.members[1].dir)()
		k.start(k.members[1], "existing")
		k.awaitLearner()
	})
}

func backUpAndRestore(r *run, k *kube, m *member) {
	backup := r.file("backup.db")
	defer os.Remove(backup)
	r.saveAndCopy()
	k.stepBesideWrites("backup", func() {
		from, to := must(r.admin(0).SnapshotWithVersion(r.ctx)).Snapshot, must(os.Create(backup))
		defer from.Close()
		defer to.Close()
		// The file shares the member's disk, which a single large write-back would hold up.
		for must(io.Copy(to, io.LimitReader(from, 8<<20))) > 0 {
			check(to.Sync())
		}
		r.report("MB", float64(must(to.Stat()).Size())/1e6)
	})
	m.stop(syscall.SIGKILL)
	check(os.RemoveAll(m.dir))
	r.syncDisk()
	r.step("restore", func() {
		r.runTool("restore", slices.Concat(r.etcdutl(), []string{"snapshot", "restore", backup, "--bump-revision=0"}, r.identity(m))...)
	})
	check(os.Remove(backup))
	r.step("first start", func() { r.start(m, "new"); k.checkPods(0) })
	k.reloadRevisions()
}

// reportPeak samples the disk space of the files below dir, until the returned function reports the most.
func (r *run) reportPeak(dir string) (report func()) {
	var peak int64
	stop := r.background(func(window context.Context) {
		for ; window.Err() == nil; time.Sleep(100 * time.Millisecond) {
			peak = max(peak, diskBytes(dir))
		}
	})
	return func() {
		stop()
		r.report("peak of its directory, MB", float64(max(peak, diskBytes(dir)))/1e6)
	}
}

// diskBytes leaves out the files that vanish meanwhile, and counts one that is renamed only once.
func diskBytes(dir string) (sum int64) {
	seen := map[uint64]bool{}
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
		var found unix.Stat_t
		if unix.Lstat(path, &found) == nil && !seen[found.Ino] {
			seen[found.Ino] = true
			sum += 512 * found.Blocks
		}
		return nil
	})
	return sum
}

// reloadRevisions forgets the writes that came after the backup, which would count as lost.
func (k *kube) reloadRevisions() {
	k.phase("", func() {
		c := k.admin(0)
		restored := k.get(c, "now").Header.Revision
		for _, s := range []*resource{k.leases, k.pods} {
			for i := range s.revisions {
				if s.revisions[i].Load() > restored {
					s.revisions[i].Store(k.get(c, key(s.prefix, i)).Kvs[0].ModRevision)
				}
			}
		}
	})
}

// awaitLearner returns when the second member is at most 100 ms behind the first.
func (k *kube) awaitLearner() {
	for leader, learner := k.admin(0), k.admin(1, redial); ; {
		revision := k.get(leader, "now").Header.Revision
		time.Sleep(100 * time.Millisecond)
		if reply, err := learner.Get(k.ctx, "now", clientv3.WithSerializable()); err == nil && reply.Header.Revision >= revision {
			break
		}
	}
	k.checkPods(1, clientv3.WithSerializable())
}

// repair deletes the learner's engine, and the received snapshot from which it could rebuild it.
func (k *kube) repair(learner *member) {
	learner.stop(syscall.SIGTERM)
	for _, pattern := range []string{"member/engine-*", "member/snap/db*", "member/snap/*.snap.db*"} {
		for _, path := range must(filepath.Glob(filepath.Join(learner.dir, pattern))) {
			check(os.RemoveAll(path))
		}
	}
	k.syncDisk()
	k.stepBesideWrites("repair", func() {
		defer k.reportPeak(learner.dir)()
		k.start(learner, "existing")
		k.awaitLearner()
	})
	check(expect("repairs", int(k.scrape(learner).need("quorate_repairs_total")), 1))
}

// etcdutl is the program of this name beside the server, or else the server's own command.
func (r *run) etcdutl() []string {
	if path, err := exec.LookPath(filepath.Join(filepath.Dir(must(exec.LookPath(r.members[0].binary))), "etcdutl")); err == nil {
		return []string{path}
	}
	return []string{r.members[0].binary, "utl"}
}

// fillPods creates pods until the store has the scenario's size. Later updates are spread over all of them.
func (k *kube) fillPods() {
	k.step("fill", func() {
		c, wanted, size := k.admin(0), k.settings["mb"]*1e6, 0
		if bytes := k.settings["value"]; bytes > 0 {
			k.pods.least, k.pods.most = bytes, bytes+1
		}
		// The reported size lags behind the writes, so the bytes of the values count too.
		for mean := (k.pods.least + k.pods.most) / 2; size < wanted; {
			first, txns := len(k.pods.revisions), 1+(wanted-size)/(3*mean*podsPerTxn)
			k.pods.revisions = append(k.pods.revisions, make([]atomic.Int64, txns*podsPerTxn)...)
			k.putPods(c, txns, func(i int) int { return first + i })
			size = max(len(k.pods.revisions)*mean, int(must(c.Status(k.ctx, k.members[0].clientURL)).DbSize))
		}
		k.report("pods", float64(len(k.pods.revisions)))
		k.report("store MB", float64(size)/1e6)
	})
	k.spreadLoad()
}

// spreadLoad makes updates visit all pods, and limits the lists.
func (k *kube) spreadLoad() {
	k.pods.stride, k.pagesMax = 2654435761, 20 // a prime, so that each pod has its turn
}

// putPods writes so many transactions. pod chooses the pod of each put.
func (k *kube) putPods(c *clientv3.Client, txns int, pod func(i int) int) {
	inParallel(txns, 8, func(txn int) error {
		var pods [podsPerTxn]int
		var puts [podsPerTxn]clientv3.Op
		for i := range pods {
			pods[i] = pod(txn*podsPerTxn + i)
			puts[i] = clientv3.OpPut(key(k.pods.prefix, pods[i]), k.pods.object(pods[i]))
		}
		return k.prepare(func(ctx context.Context) error {
			reply, err := c.Txn(ctx).Then(puts[:]...).Commit()
			if err == nil {
				for _, i := range pods {
					k.pods.revisions[i].Store(reply.Header.Revision)
				}
			}
			return err
		})
	})
}

// checkPods waits for member i, which has to have all pods.
func (k *kube) checkPods(i int, options ...clientv3.OpOption) {
	reply := k.get(k.admin(i, redial), k.pods.prefix, append(options, clientv3.WithPrefix(), clientv3.WithLimit(1))...)
	check(expect("pods", int(reply.Count), len(k.pods.revisions)))
}

// stepBesideWrites is a step during which the writes of the scenario kube go on.
func (k *kube) stepBesideWrites(name string, work func()) {
	k.phase("", func() {
		k.connect()
		k.step(name, func() {
			writes := &series{name: "write", timeout: 10 * time.Second}
			stop := k.background(func(window context.Context) { k.fixedRate(window, writes, k.write) })
			defer stop()
			work()
			stop()
			k.percentiles(writes, 99, 100)
		})
	})
}

// needDisk fails the run unless the disk has room for so many copies of the store, and a WAL.
func (r *run) needDisk(copies float64) {
	if need, free := copies*float64(r.settings["mb"])*1e6+1e9, r.freeDisk(); free-need < diskFreeBytes {
		panic(fmt.Errorf("%s has %.1f GB free, but the run needs %.1f GB and leaves 10: lower mb, or set TMPDIR", r.dir, free/1e9, need/1e9))
	}
}

// evict drops the files below dir from the page cache.
func evict(dir string) {
	check(filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		file := must(os.Open(path))
		defer file.Close()
		check(file.Sync()) // dirty pages would stay
		return unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED)
	}))
}
