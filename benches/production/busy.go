package main

// Lists and logins on a quiet host, and beside other programs that use all of its CPUs.

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"time"
)

const (
	loopCommand = "-loop"
	loginsEach  = 5 // on the quiet host, and on the busy one
)

// sharedSession keeps a process in this program's scheduling group. With Linux's autogroups, a
// session is such a group, and the nice value of a thread counts only within its group.
var sharedSession = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}

// spin is a busy loop. It ends when it is killed.
func spin() {
	for turns := 0; ; turns++ {
	}
}

// startLoops starts busy processes that last as long as the phase.
func (r *run) startLoops() {
	for range r.settings["loops"] {
		cmd := exec.CommandContext(r.ctx, must(os.Executable()), loopCommand)
		cmd.SysProcAttr = sharedSession
		check(cmd.Start())
		r.cleanups = append(r.cleanups, func() { cmd.Process.Kill(); cmd.Wait() })
	}
	r.wait(250 * time.Millisecond) // the scheduler spreads them over the CPUs
}

func (r *run) quietAndBusy(work func(host string)) {
	r.awaitIdle(10 * time.Second)
	work("quiet")
	r.phase("", func() {
		r.startLoops()
		work("busy")
	})
}

func busyHost(r *run) {
	r.fill(data, r.settings["keys"], r.settings["bytes"])
	c := r.client("client", 0)
	r.wait(settleTime)
	check(r.listWhole(r.ctx, c)) // Otherwise the first list alone would pay for cold caches and new heap.
	r.quietAndBusy(func(host string) {
		r.step(host+", whole list", func() { check(r.listWhole(r.ctx, c)) })
		r.step(host+", streamed list", func() { check(errOf(streamAll(r.ctx, c, data, r.settings["keys"]))) })
	})

	// Each user logs in once, because Quorate remembers the passwords that it has verified.
	user := func(i int) string { return fmt.Sprint("user-", i) }
	for i := range 2 * loginsEach {
		must(c.UserAdd(r.ctx, user(i), "password of "+user(i)))
	}
	r.enableAuth()
	next := 0
	r.quietAndBusy(func(host string) {
		logins := &series{name: host + ", login", timeout: time.Minute}
		for range loginsEach {
			r.timed(logins, time.Now(), next, func(ctx context.Context, i int) error {
				return errOf(c.Authenticate(ctx, user(i), "password of "+user(i)))
			})
			next++
		}
		r.percentiles(logins, 50)
	})
}
