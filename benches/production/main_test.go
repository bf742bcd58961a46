package main

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

func TestEachRoundBeginsWithTheNextServer(t *testing.T) {
	for turn, want := range []int{0, 1, 2, 1, 2, 0, 2, 0, 1} {
		if round, got := schedule(turn, 3); got != want || round != turn/3 {
			t.Errorf("turn %d: got server %d in round %d, want server %d", turn, got, round, want)
		}
	}
}

func TestArguments(t *testing.T) {
	for args, title := range map[string]string{"a=true": "kube", "a=true get": "get", "put,n=1 a=true b=true": "put,n=1"} {
		_, workloads, err := parseArguments(strings.Fields(args))
		if err != nil || len(workloads) != 1 || workloads[0].title != title || workloads[0].settings["members"] != 3 {
			t.Errorf("%s: got %v, %v", args, workloads, err)
		}
	}
	for _, args := range []string{"kube", "a=/missing", "a=true a=true", "a=true cube", "a=true put,pods=1", "a=true put,n=0", "a=true -rounds=1",
		"a=true neighbours,pods=1", "a=true neighbours,keys=x", "a=true large,members=3",
		"a=true,/missing", "a=true soak", "a=true outage-kill,members=1", "a=true outage-cut-leader,relay=0",
		"a=true disk-hang,members=1", "a=true full-disk,small=4", "a=true cluster,compaction=0", "a=true busy-host,loops=0"} {
		if _, _, err := parseArguments(strings.Fields(args)); err == nil {
			t.Errorf("%s is accepted", args)
		}
	}
}

func TestEachVictimOfASoakGetsEachKindOfKill(t *testing.T) {
	seen := map[[3]any]bool{}
	for kill := range 8 {
		victim, leads, isLong := planKill(kill, 3)
		if seen[[3]any{victim, leads, isLong}] = true; victim != 1 && victim != 2 {
			t.Errorf("kill %d strikes member %d", kill, victim)
		}
	}
	if len(seen) != 8 {
		t.Errorf("got only %v", seen)
	}
}

func TestASoakFindsLostWrites(t *testing.T) {
	k := &kinds[1]
	stored := func(version int, revision int64) []*mvccpb.KeyValue {
		return []*mvccpb.KeyValue{{Key: []byte(k.key(7)), Value: []byte(k.generate(7, version)), ModRevision: revision}}
	}
	// The object has version 1 at revision 10 before op.
	for name, c := range map[string]struct {
		op, acknowledged string
		found            []*mvccpb.KeyValue
		isWrong          bool
	}{
		"sound":                    {"", "", stored(1, 10), false},
		"lost create":              {"", "", nil, true},
		"other value":              {"", "", stored(2, 10), true},
		"unknown write":            {"", "", stored(1, 11), true},
		"lost update":              {"u", "before", stored(1, 10), true},
		"lost delete":              {"d", "before", stored(1, 10), true},
		"deleted":                  {"d", "before", nil, false},
		"update after the read":    {"u", "during", stored(1, 10), false},
		"delete before the read":   {"d", "during", nil, false},
		"open update, applied":     {"u", "", stored(2, 20), false},
		"open update, older write": {"u", "", stored(0, 9), true},
		"open update, absent":      {"u", "", nil, true},
		"open delete, applied":     {"d", "", nil, false},
	} {
		b := burst{id: 7, version: 1, revision: 10, requests: c.op}
		v := newInventory(&population{kind: k, resting: []burst{b}})
		if c.op != "" {
			v.begin(b)
		}
		if c.acknowledged == "before" {
			v.acknowledge(b, 20)
		}
		wrong := v.compare(func() []*mvccpb.KeyValue {
			if c.acknowledged == "during" {
				v.acknowledge(b, 20)
			}
			return c.found
		})
		if (len(wrong) > 0) != c.isWrong {
			t.Errorf("%s: got %v", name, wrong)
		}
	}
}

func TestOnlyTheNamedServerGetsAFlag(t *testing.T) {
	servers, given := []server{{name: "a"}, {name: "b"}}, memberFlags{}
	check(errors.Join(given.Set("b=--log={dir}/{member}.log"), given.Set("b=--strict"), given.addTo(servers)))
	r := newRun(t.Context(), "/tmp/run", map[string]int{})
	r.extraFlags = servers[1].flags
	if got := strings.Join(r.flags(&member{name: "m1"}), " "); !strings.HasSuffix(got, " --log=/tmp/run/shared/m1.log --strict") || servers[0].flags != nil {
		t.Errorf("got %s and %v", got, servers[0].flags)
	}
	if given.Set("--strict") == nil || (memberFlags{"c": {"--strict"}}).addTo(servers) == nil {
		t.Error("a flag without a server is accepted")
	}
}

func TestTheMatrixHasFourRunsOfEachNeighbour(t *testing.T) {
	all := must(parseMatrix("keys=100,deadline=7"))
	if w := all[3]; len(all) != 40 || w.title != "neighbour-list,keys=50,conns=4" || w.settings["keys"] != 50 || w.settings["deadline"] != 7 {
		t.Errorf("got %d runs, the fourth is %v", len(all), w)
	}
}

func TestOnlyARunWithoutErrorsIsOK(t *testing.T) {
	for want, r := range map[string]result{"| ok |": {}, "| FAILED ended |": {Failure: "ended"}, "| FAILED; 2 x lost |": {Errors: map[string]int{"lost": 2}}} {
		var row strings.Builder
		if printVerdict(&row, "title", "server", r); !strings.Contains(row.String(), want) {
			t.Errorf("%q lacks %q", row.String(), want)
		}
	}
}

func TestAStoreThatDoesNotFitIsRefused(t *testing.T) {
	defer func() {
		if err, _ := recover().(error); err == nil || !strings.Contains(err.Error(), "lower mb") {
			t.Errorf("got %v", err)
		}
	}()
	r := newRun(t.Context(), t.TempDir(), map[string]int{})
	r.settings["mb"] = int(r.freeDisk()/1e6) - 5000
	r.needDisk(1)
}

func TestAMemberThatEndsFailsTheRun(t *testing.T) {
	dir := t.TempDir()
	check(writeCertificates(dir))
	outcome := execute(t.Context(), must(parseWorkload("put")), server{binary: "false"}, dir, filepath.Join(dir, "log"))
	if !strings.Contains(outcome.Failure, "exit status 1") {
		t.Errorf("got %+v", outcome)
	}
}
