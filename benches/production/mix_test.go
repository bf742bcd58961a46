package main

import (
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
)

type written struct {
	kind, key, value string
}

// simulate makes the requests of a cluster without a server, and checks that each finds its object as it expects.
func simulate(t *testing.T, requests int) (counted *mix, values []written) {
	var populations []*population
	revisions, revision := map[string]int64{}, int64(1)
	for i := range kinds {
		p := &population{kind: &kinds[i], nextID: kinds[i].population(300, 500)}
		for id := range p.nextID {
			p.resting, revisions[p.key(id)] = append(p.resting, burst{id: id, version: p.version, revision: revision}), revision
		}
		populations = append(populations, p)
	}
	counted, deck := newMix(), newDeck()
	for i := range requests {
		p := populations[deck[i%len(deck)]]
		b, value := p.take(), ""
		op, name := b.requests[0], p.key(b.id)
		if revisions[name] != b.revision || (b.revision == 0) != (op == opCreate) {
			t.Fatalf("%c of %s expects revision %d, and finds %d", op, name, b.revision, revisions[name])
		}
		switch revision++; op {
		case opCreate, opUpdate:
			value, revisions[name] = p.generate(b.id, b.nextVersion()), revision
			values = append(values, written{p.name, name, value})
		case opDelete:
			delete(revisions, name)
		}
		counted.add(p.kind, op, len(value))
		p.advance(b, revision)
	}
	return counted, values
}

func expectNear(t *testing.T, name string, got, want, tolerance float64) {
	t.Helper()
	t.Logf("%s: %s, real %s", name, rounded(got), rounded(want))
	if !(math.Abs(got/want-1) <= tolerance) {
		t.Errorf("%s is not within %.0f %% of the real figure", name, 100*tolerance)
	}
}

// The real figures in these tests were measured on a control plane of Kubernetes 1.34.
func TestTheMixIsThatOfARealCluster(t *testing.T) {
	counted, _ := simulate(t, 30_000)
	got := map[string]float64{}
	for _, m := range counted.figures() {
		got[m.Name] = m.Value
	}
	for name, want := range map[string]float64{"events": 30, "pods": 25, "leases": 24, "other kinds": 21, "creates": 30, "deletes": 8, "failed compares": 2} {
		expectNear(t, name, got[name+", % of writes"], want, 0.05)
	}
	expectNear(t, "gets", got["gets per write"], 0.47, 0.05)
	for name, want := range map[string]float64{"events": 663, "pods": 10_000, "leases": 508, "minions": 6000, "replicasets": 10_000, "deployments": 16_000} {
		expectNear(t, "bytes of "+name, got[name+", median bytes"], want, 0.1)
	}
}

func TestObjectsCompressAsRealOnesDo(t *testing.T) {
	_, values := simulate(t, 9000)
	// The dictionary learns from some namespaces and some of the other keys, and is judged on the rest.
	var lessons [][]byte
	var unseen []written
	for _, w := range values {
		parts := strings.Split(w.key, "/")
		group := w.key
		if namespace := parts[len(parts)-2]; strings.HasPrefix(namespace, "team-") {
			group = namespace
		}
		if seeded(group, 0).IntN(5) == 0 {
			lessons = append(lessons, []byte(w.value))
		} else {
			unseen = append(unseen, w)
		}
	}
	// This library's own trainer is much weaker than zstd's. A sample of whole values comes close.
	var sample []byte
	for i := len(lessons) - 1; len(sample) < 110<<10; i -= 7 {
		sample = append(sample, lessons[i]...)
	}
	trained := must(zstd.BuildDict(zstd.BuildDictOptions{ID: 1, Contents: lessons, History: sample[:110<<10], Offsets: [3]int{1, 4, 8}, Level: zstd.SpeedFastest}))
	for method, c := range map[string]struct {
		options []zstd.EOption
		real    map[string]float64
	}{
		"alone":      {nil, map[string]float64{"all": 2.6, "pods": 2.9, "deployments": 3.5, "replicasets": 3.2, "minions": 2.3, "events": 1.5, "endpointslices": 2.5, "leases": 1.3}},
		"dictionary": {[]zstd.EOption{zstd.WithEncoderDict(trained)}, map[string]float64{"all": 6.9}},
	} {
		encoder := must(zstd.NewWriter(nil, append(c.options, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderCRC(false))...))
		before, after := map[string]float64{}, map[string]float64{}
		for _, w := range unseen {
			packed := encoder.EncodeAll([]byte(w.value), nil)
			for _, name := range []string{"all", w.kind} {
				before[name], after[name] = before[name]+float64(len(w.value)), after[name]+float64(len(packed))
			}
		}
		for name, want := range c.real {
			expectNear(t, name+", "+method, before[name]/after[name], want, 0.15)
		}
	}
}

func TestValuesAreSeededAndEachVersionDiffers(t *testing.T) {
	for _, k := range kinds {
		for version := 0; k.generate != nil && version <= podStopped; version++ {
			object, random := k.value(7, version, false), k.value(7, version, true)
			if object != k.value(7, version, false) || object == k.value(7, version+1, false) || len(random) != len(object) || random[:16] == k.value(8, version, true)[:16] {
				t.Errorf("%s, version %d", k.name, version)
			}
		}
	}
}

func TestAFeedFindsMissingAndRepeatedEvents(t *testing.T) {
	var f feed
	f.wrote(7, programStart.Add(20))
	f.wrote(5, programStart.Add(10))
	f.events = [apiServers][]mark{{{5, 11}, {6, 15}, {7, 22}}, {{5, 13}, {5, 14}, {7, 24}}, {{5, 15}}}
	var lag series
	missing, disordered := f.match(&lag)
	if missing != 1 || disordered != 1 || f.hasCaughtUp() || !slices.Equal(lag.times, []time.Duration{1, 2, 3, 4, 5}) {
		t.Errorf("got %d missing, %d disordered, and the lags %v", missing, disordered, lag.times)
	}
}
