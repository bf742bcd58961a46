package main

// Delays a member's fsyncs with a seccomp filter. Unlike a tracer, it stops no other system call.

import (
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// A syncGate lets each fsync and fdatasync of a process begin after a delay, which is 0 at first.
type syncGate struct {
	delay   atomic.Int64 // in nanoseconds
	delayed atomic.Int64 // how many calls had to wait
}

// These are the kernel's seccomp_notif and seccomp_notif_resp.
type (
	syncNotice struct {
		id uint64
		_  [72]byte
	}
	syncAnswer struct {
		id    uint64
		_     [12]byte
		flags uint32
	}
)

// guard calls spawn on a thread with the filter, which the new process inherits.
func (g *syncGate) guard(spawn func() *process) (p *process) {
	failure := make(chan any)
	go func() {
		// The thread stays locked, so it ends with this goroutine and no other one gets its filter.
		// It has to outlive the process, which is killed when the thread that started it ends.
		runtime.LockOSThread()
		defer func() {
			if err := recover(); err != nil {
				failure <- err
			}
		}()
		listener := filterSyncs()
		defer unix.Close(listener)
		p = spawn()
		failure <- nil
		g.serve(listener, p)
	}()
	if err := <-failure; err != nil {
		panic(err)
	}
	return p
}

// filterSyncs makes the syncs of this thread and its children wait for an answer on the returned file.
func filterSyncs() (listener int) {
	const isCall = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the call
		{Code: isCall, K: unix.SYS_FSYNC, Jt: 2},
		{Code: isCall, K: unix.SYS_FDATASYNC, Jt: 1},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	// A signal must not interrupt the wait, or the call would start again and be delayed twice.
	// Some kernels would also turn on costly mitigations for a process with a filter.
	const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV | unix.SECCOMP_FILTER_FLAG_SPEC_ALLOW
	check(unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	file, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER, flags, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		panic(fmt.Errorf("delaying fsyncs needs seccomp of Linux 5.19: %w", errno))
	}
	return int(file)
}

func (g *syncGate) serve(listener int, p *process) {
	var waiting sync.WaitGroup
	defer waiting.Wait()
	for !p.hasEnded() {
		if ready, _ := unix.Poll([]unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}, 100); ready <= 0 {
			continue
		}
		var notice syncNotice
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(listener), unix.SECCOMP_IOCTL_NOTIF_RECV, uintptr(unsafe.Pointer(&notice))); errno != 0 {
			continue // a signal has interrupted this call or the member's
		}
		// This fails only if the member has ended meanwhile.
		release := func() {
			answer := syncAnswer{id: notice.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			unix.Syscall(unix.SYS_IOCTL, uintptr(listener), unix.SECCOMP_IOCTL_NOTIF_SEND, uintptr(unsafe.Pointer(&answer)))
		}
		if delay := time.Duration(g.delay.Load()); delay > 0 {
			g.delayed.Add(1)
			waiting.Go(func() { time.Sleep(delay); release() })
		} else {
			release()
		}
	}
}
