package main

// CPU, memory and disk usage of the members, as the kernel counts them.

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	serverMaxKiB   = 8 << 20
	machineFreeKiB = 2 << 20
	diskFreeBytes  = 10e9 // what the scenarios with large stores leave

	peakMemory = "peak anonymous MiB, largest member"
)

// monitor samples the memory of a process, and ends the run before the machine suffers.
func (r *run) monitor(p *process) {
	for ; !p.hasEnded(); time.Sleep(25 * time.Millisecond) {
		now := p.proc("status", "RssAnon:")
		p.peakKiB.Store(max(p.peakKiB.Load(), now))
		p.peakResidentKiB.Store(max(p.peakResidentKiB.Load(), p.proc("status", "VmRSS:")))
		switch {
		case now > serverMaxKiB:
			r.cancel(errors.New("killed a server that passed 8 GB"))
		case procField("/proc/meminfo", "MemAvailable:") < machineFreeKiB:
			r.cancel(errors.New("killed the servers, because the machine is short of memory"))
		case r.settings["mb"] > 0 && r.freeDisk() < diskFreeBytes:
			r.cancel(errors.New("killed the servers to keep 10 GB of the disk free: lower mb, or set TMPDIR"))
		}
	}
}

// freeDisk is in bytes, and 0 if it is unknown.
func (r *run) freeDisk() float64 {
	var disk unix.Statfs_t
	unix.Statfs(r.dir, &disk)
	return float64(disk.Bavail) * float64(disk.Bsize)
}

func procField(path, name string) (value int64) {
	text, _ := os.ReadFile(path)
	_, rest, _ := strings.Cut(string(text), name)
	fmt.Sscan(rest, &value)
	return value
}

func (p *process) proc(file, name string) int64 {
	return procField(fmt.Sprintf("/proc/%d/%s", p.cmd.Process.Pid, file), name)
}

func cpuOf(pid int) float64 {
	var t unix.Timespec
	check(unix.ClockGettime(int32(^pid<<3|2), &t)) // the clock that clock_getcpuclockid(3) names
	return float64(t.Nano()) / 1e9
}

func machineCPU() float64 {
	var user, nice, system, idle, wait, hard, soft, steal float64
	fmt.Sscan(string(must(os.ReadFile("/proc/stat"))), new(string), &user, &nice, &system, &idle, &wait, &hard, &soft, &steal)
	return (user + nice + system + hard + soft + steal) / 100
}

// usage is the CPU seconds of all members so far, and the MiB written to their disk.
func (r *run) usage() (cpu, written float64) {
	for _, m := range r.members {
		cpu += m.cpu()
	}
	return cpu, r.deviceMiB()
}

// deviceMiB returns what any process has written to the block device below the members, or 0 without one.
// A process's own write_bytes misses the journal, and counts a whole large folio for one dirty page.
func (r *run) deviceMiB() float64 { return r.deviceCounter(6) / 2048 }

// deviceFlushes is 0 for a partition, and for a device without a write cache.
func (r *run) deviceFlushes() float64 { return r.deviceCounter(15) }

// deviceCounter returns a column of the device's statistics, or 0 if there is no such column.
func (r *run) deviceCounter(column int) (value float64) {
	var dir unix.Stat_t
	check(unix.Stat(r.dir, &dir))
	text, _ := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(dir.Dev), unix.Minor(dir.Dev)))
	if columns := strings.Fields(string(text)); column < len(columns) {
		fmt.Sscan(columns[column], &value)
	}
	return value
}

// countWakeUps returns a function that tells how often the members' threads have slept and woken since.
// The kernel counts by thread, so those that end meanwhile are missing.
func (r *run) countWakeUps() (since func() float64) {
	byThread := func() map[string]int64 {
		switches := map[string]int64{}
		for _, m := range r.members {
			for _, path := range must(filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", m.cmd.Process.Pid))) {
				switches[path] = procField(path, "\nvoluntary_ctxt_switches:")
			}
		}
		return switches
	}
	before := byThread()
	return func() (sum float64) {
		for thread, switches := range byThread() {
			sum += float64(max(0, switches-before[thread]))
		}
		return sum
	}
}

// directoryMiB returns the space that the files below dir take. They may vanish meanwhile.
func directoryMiB(dir string) float64 {
	var blocks int64
	filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			blocks += info.Sys().(*syscall.Stat_t).Blocks
		}
		return nil
	})
	return float64(blocks) / 2048
}

// openFiles returns the paths of the process's descriptors in /proc.
func (p *process) openFiles() []string {
	return must(filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", p.cmd.Process.Pid)))
}

// settleTime lets the members commit the initial data before a measurement. No API says when they have.
const settleTime = time.Second

// measure reports what load costs the members, and returns their CPU seconds.
func (r *run) measure(load func()) float64 {
	admin := r.admin(0)
	term := r.get(admin, "term").Header.RaftTerm
	for _, m := range r.members {
		m.peakKiB.Store(0)
		m.peakResidentKiB.Store(0)
	}
	cpu0, written0 := r.usage()
	own0, busy0 := cpuOf(os.Getpid()), machineCPU()
	load()
	cpu, written := r.usage()
	own, busy := cpuOf(os.Getpid())-own0, machineCPU()-busy0
	var peak, resident int64
	var directories float64
	for _, m := range r.members {
		peak, resident = max(peak, m.peakKiB.Load()), max(resident, m.peakResidentKiB.Load())
		directories += directoryMiB(m.dir)
	}
	r.report(peakMemory, float64(peak)/1024)
	check(r.ctx.Err())
	r.report("peak resident MiB, largest member", float64(resident)/1024)
	r.report("server CPU s, all members", cpu-cpu0)
	r.report("client CPU s", own)
	r.report("other CPU s (probe, noise, steal)", max(0, busy-own-(cpu-cpu0)))
	if written > 0 {
		r.report("written to disk MiB, all members", written-written0)
	}
	r.report("data directories MiB, all members", directories)
	r.report("new raft terms", float64(r.get(admin, "term").Header.RaftTerm-term))
	return cpu - cpu0
}

// step is a phase that is timed as a whole. Processes may start and end in it.
func (r *run) step(name string, work func()) {
	began, cpu := time.Now(), 0.0
	var peak, resident int64
	for _, p := range r.processes {
		cpu -= p.cpu()
		p.peakKiB.Store(p.proc("status", "RssAnon:"))
		p.peakResidentKiB.Store(p.proc("status", "VmRSS:"))
	}
	r.phase(name, func() {
		work()
		for _, p := range r.processes {
			cpu, peak = cpu+p.cpu(), max(peak, p.peakKiB.Load())
			resident = max(resident, p.peakResidentKiB.Load())
		}
		r.report("s", time.Since(began).Seconds())
		r.report("server CPU s", cpu)
		r.report("peak anonymous MiB", float64(peak)/1024)
		r.report("peak resident MiB", float64(resident)/1024)
	})
}

// awaitIdle waits until the members use less than 2 % of a CPU, or until the limit.
func (r *run) awaitIdle(limit time.Duration) {
	const interval = 250 * time.Millisecond
	for range limit / interval {
		before, _ := r.usage()
		time.Sleep(interval)
		if after, _ := r.usage(); after-before < interval.Seconds()/50 {
			return
		}
	}
}

// reportCost relates the members' CPU seconds to the requests that succeeded.
func (r *run) reportCost(cpu, requests float64) {
	if requests == 0 {
		r.countError("no request succeeded")
		return
	}
	r.report("server CPU us per request", cpu*1e6/requests)
	r.report("requests per server CPU second", requests/cpu)
}
