package main

// The processes of a server: its members and its tools.

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
)

// ownSession makes Linux schedule a process as a service of its own, and end it with this program.
var ownSession = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}

type process struct {
	cmd                      *exec.Cmd
	log                      string
	ended                    chan struct{}
	mayEnd                   atomic.Bool // otherwise its end fails the run
	peakKiB, peakResidentKiB atomic.Int64
}

// spawn starts a process that ends with the run at the latest.
func (r *run) spawn(name string, mayEnd bool, command ...string) *process {
	p := &process{cmd: exec.CommandContext(r.ctx, command[0], command[1:]...), log: r.logPrefix + "-" + name + ".log", ended: make(chan struct{})}
	p.mayEnd.Store(mayEnd)
	mode := os.O_TRUNC
	if slices.ContainsFunc(r.processes, func(earlier *process) bool { return earlier.log == p.log }) {
		mode = os.O_APPEND
	}
	log := must(os.OpenFile(p.log, os.O_CREATE|os.O_WRONLY|mode, 0o644))
	defer log.Close()
	p.cmd.Stderr, p.cmd.SysProcAttr = log, ownSession
	if r.settings["loops"] > 0 {
		p.cmd.SysProcAttr = sharedSession
	}
	// The caller's settings may name the files of a real member.
	p.cmd.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "ETCD_") || strings.HasPrefix(variable, "QUORATE_")
	})
	if mib := r.settings["budget"]; mib > 0 { // etcd would refuse the flag
		p.cmd.Env = append(p.cmd.Env, fmt.Sprint("QUORATE_MEMORY_BUDGET_BYTES=", mib<<20))
	}
	check(p.cmd.Start())
	r.processes = append(r.processes, p)
	go func() {
		p.cmd.Wait()
		if !p.mayEnd.Load() {
			r.cancel(p.failure("member " + name))
		}
		close(p.ended)
	}()
	go r.monitor(p)
	return p
}

// runTool runs a command to its successful end.
func (r *run) runTool(name string, command ...string) {
	p := r.spawn(name, true, command...)
	if <-p.ended; !p.cmd.ProcessState.Success() {
		panic(p.failure(name))
	}
}

func (p *process) failure(name string) error {
	return fmt.Errorf("%s ended (%v), and logged last: %s (-logs DIRECTORY keeps the whole log)", name, p.cmd.ProcessState, lastLine(p.log))
}

func (p *process) stop(signal syscall.Signal) {
	p.mayEnd.Store(true)
	check(p.cmd.Process.Signal(signal))
	<-p.ended
}

func (p *process) hasEnded() bool {
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

func (p *process) cpu() float64 {
	if p.hasEnded() {
		return (p.cmd.ProcessState.UserTime() + p.cmd.ProcessState.SystemTime()).Seconds()
	}
	return cpuOf(p.cmd.Process.Pid)
}

func lastLine(path string) string {
	content, err := os.ReadFile(path)
	if err != nil {
		return err.Error()
	}
	text := strings.TrimSpace(string(content))
	return text[strings.LastIndexByte(text, '\n')+1:]
}
