package main

// CPU, memory and disk usage of the members, as the kernel counts them.

import (
	"context"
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
)

// monitorMemory samples memory, and ends the run before the machine suffers.
func (m *member) monitorMemory(ctx context.Context, cancel func(error)) {
	for ; ctx.Err() == nil; time.Sleep(25 * time.Millisecond) {
		now := m.proc("status", "RssAnon:")
		m.peakKiB.Store(max(m.peakKiB.Load(), now))
		if now > serverMaxKiB {
			cancel(errors.New("killed a server that passed 8 GB"))
		} else if procField("/proc/meminfo", "MemAvailable:") < machineFreeKiB {
			cancel(errors.New("killed the servers, because the machine is short of memory"))
		}
	}
}

func procField(path, name string) (value int64) {
	text, _ := os.ReadFile(path)
	_, rest, _ := strings.Cut(string(text), name)
	fmt.Sscan(rest, &value)
	return value
}

func (m *member) proc(file, name string) int64 {
	return procField(fmt.Sprintf("/proc/%d/%s", m.pid, file), name)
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

// usage is the CPU seconds and the MiB written to disk, of all members so far.
func (r *run) usage() (cpu, written float64) {
	for _, m := range r.members {
		cpu += cpuOf(m.pid)
		written += float64(m.proc("io", "write_bytes:")) / (1 << 20)
	}
	return cpu, written
}

// settleTime lets the members commit the initial data before a measurement. No API says when they have.
const settleTime = time.Second

// measure reports what load costs the members, and returns their CPU seconds.
func (r *run) measure(load func()) float64 {
	admin := r.admin(0)
	term := must(admin.Get(r.ctx, "term")).Header.RaftTerm
	for _, m := range r.members {
		m.peakKiB.Store(0)
	}
	cpu0, written0 := r.usage()
	own0, busy0 := cpuOf(os.Getpid()), machineCPU()
	load()
	cpu, written := r.usage()
	own, busy := cpuOf(os.Getpid())-own0, machineCPU()-busy0
	var peak, mapped, blocks int64
	for _, m := range r.members {
		peak, mapped = max(peak, m.peakKiB.Load()), max(mapped, m.proc("status", "RssFile:"))
		filepath.Walk(m.dir, func(_ string, info fs.FileInfo, err error) error {
			if err == nil {
				blocks += info.Sys().(*syscall.Stat_t).Blocks
			}
			return nil
		})
	}
	r.report("peak anonymous MiB, largest member", float64(peak)/1024)
	check(r.ctx.Err())
	r.report("mapped files MiB, largest member", float64(mapped)/1024)
	r.report("server CPU s, all members", cpu-cpu0)
	r.report("client CPU s", own)
	r.report("other CPU s (probe, noise, steal)", max(0, busy-own-(cpu-cpu0)))
	r.report("written to disk MiB, all members", written-written0)
	r.report("data directories MiB, all members", float64(blocks)/2048)
	r.report("new raft terms", float64(must(admin.Get(r.ctx, "term")).Header.RaftTerm-term))
	return cpu - cpu0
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
