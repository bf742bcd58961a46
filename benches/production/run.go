package main

// One workload on one new cluster.

import (
	"context"
	"fmt"
	"maps"
	"os"
	"regexp"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
)

type measurement struct {
	Name  string
	Value float64
}

type result struct {
	Measurements []measurement
	Errors       map[string]int // how often each happened
	Disruptions  map[string]int // the same for what clients saw of deliberate faults
	latency      []line         // over time, in an outage
	Failure      string         // why the run did not finish
}

func (r result) errorCount() (count int) {
	for _, times := range r.Errors {
		count += times
	}
	return count
}

func (r result) isBad() bool { return r.Failure != "" || r.errorCount() > 0 }

type run struct {
	binary, logPrefix string
	extraFlags        []string

	ctx       context.Context // ends when a member does
	cancel    context.CancelCauseFunc
	dir       string // certificates and data directories
	settings  map[string]int
	members   []*member
	processes []*process // also those that have ended
	cleanups  []func()
	reserved  []int                  // sockets that hold the members' ports
	cutOff    atomic.Pointer[member] // from its peers, by the relays
	hasFaults bool                   // so calls may fail

	mu     sync.Mutex
	label  string // of the phase
	result result
}

func newRun(ctx context.Context, dir string, settings map[string]int) *run {
	return &run{ctx: ctx, dir: dir, settings: settings, result: result{Errors: map[string]int{}, Disruptions: map[string]int{}}}
}

func (r *run) report(name string, value float64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.Measurements = append(r.result.Measurements, measurement{r.label + name, value})
	if r.label != "" { // the table comes minutes later, and lacks a run that fails
		fmt.Fprintf(os.Stderr, "  %s%s = %s\n", r.label, name, rounded(value))
	}
}

func (r *run) countError(format string, args ...any) { r.countErrors(fmt.Sprintf(format, args...), 1) }

// countDisruption counts an error, unless the scenario causes faults: then it is only listed.
func (r *run) countDisruption(format string, args ...any) {
	if !r.hasFaults {
		r.countError(format, args...)
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.Disruptions[addresses.ReplaceAllString(fmt.Sprintf(format, args...), "ADDRESS")]++
}

var addresses = regexp.MustCompile(`127\.0\.0\.1:\d*`)

func (r *run) countErrors(text string, times int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if times > 0 {
		r.result.Errors[r.label+text] += times
	}
}

// phase puts name before the results of work, and then closes the clients that work has opened.
func (r *run) phase(name string, work func()) {
	setLabel := func(label string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.label = label
	}
	if name != "" {
		defer setLabel(r.label)
		setLabel(name + ": ")
	}
	defer r.cleanUp(len(r.cleanups))
	work()
}

func (r *run) cleanUp(keep int) {
	for _, cleanup := range slices.Backward(r.cleanups[keep:]) {
		cleanup()
	}
	r.cleanups = r.cleanups[:keep]
}

// snapshot is the result so far. Watchers may still be running.
func (r *run) snapshot() result {
	r.mu.Lock()
	defer r.mu.Unlock()
	copied := r.result
	copied.Errors, copied.Disruptions = maps.Clone(copied.Errors), maps.Clone(copied.Disruptions)
	return copied
}

func execute(ctx context.Context, w workload, s server, dir, logPrefix string) (outcome result) {
	r := newRun(ctx, dir, w.settings)
	defer func() {
		outcome = r.snapshot()
		if failure := recover(); r.ctx.Err() != nil {
			outcome.Failure = context.Cause(r.ctx).Error()
		} else if failure != nil {
			outcome.Failure = fmt.Sprint(failure)
		}
		r.cleanUp(0)
		debug.FreeOSMemory()
	}()
	r.binary, r.extraFlags, r.logPrefix = s.binary, s.flags, logPrefix
	r.startCluster()
	w.load(r)
	return
}

// check ends the run, not the program.
func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func expect(what string, got, want int) error {
	if got != want {
		return fmt.Errorf("got %d %s instead of %d", got, what, want)
	}
	return nil
}

func errOf[T any](_ T, err error) error { return err }
