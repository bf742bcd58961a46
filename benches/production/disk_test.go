package main

import (
	"errors"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestADiskFaultIsComparedWithTheTimeAfterTheWarmUp(t *testing.T) {
	call := func(client string, due, took int64) record {
		return record{client: client, kind: "put", due: time.UnixMilli(due), ended: time.UnixMilli(due + took)}
	}
	r := newRun(t.Context(), "", map[string]int{"seconds": 2, "sync": 100})
	r.reportDiskFault(ofStruck, []record{call(ofStruck, -2500, 400), call(ofStruck, -1000, 2), call(ofStruck, -1, 200),
		call(ofStruck, 1500, 6), call(ofOthers, 1500, 900)}, time.UnixMilli(0), 2*time.Second)
	got := map[string]float64{}
	for _, m := range r.result.Measurements {
		got[m.Name] = m.Value
	}
	for name, want := range map[string]float64{", before: p99 ms": 2, ": p99 / before": 100, ", after 1 s: p99 / before": 3} {
		if name = ofStruck + ", put" + name; got[name] != want {
			t.Errorf("%s: got %v, want %v", name, got[name], want)
		}
	}
}

func TestTheGateDelaysAnFsync(t *testing.T) {
	defer func() {
		failure := recover()
		if err, _ := failure.(error); errors.Is(err, unix.EINVAL) || errors.Is(err, unix.ENOSYS) || errors.Is(err, unix.EBUSY) {
			t.Skip(err) // the kernel lacks the feature, or a sandbox has the only listener
		} else if failure != nil {
			t.Fatal(failure)
		}
	}()
	const delay = 50 * time.Millisecond
	var gate syncGate
	gate.delay.Store(int64(delay))
	r, began := newRun(t.Context(), t.TempDir(), nil), time.Now()
	r.logPrefix, r.cancel = filepath.Join(r.dir, "log"), func(error) {}
	p := gate.guard(func() *process { return r.spawn("sync", true, "sync", r.dir) })
	if <-p.ended; !p.cmd.ProcessState.Success() || gate.delayed.Load() != 1 || time.Since(began) < delay {
		t.Errorf("got %v after %v and %d delays", p.cmd.ProcessState, time.Since(began), gate.delayed.Load())
	}
}
