package main

// Counts the requests of a cluster, so that they can be compared with those of a real one.

import (
	"sync"
)

type mix struct {
	mu       sync.Mutex
	requests map[byte]float64   // by their letter in a burst
	writes   map[string]float64 // by kind
	sizes    map[string][]float64
}

func newMix() *mix {
	return &mix{requests: map[byte]float64{}, writes: map[string]float64{}, sizes: map[string][]float64{}}
}

// add counts a request. bytes is the size of the value that it has sent, or 0.
func (m *mix) add(k *kind, op byte, bytes int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.requests[op]++
	if op != opGet {
		m.writes[k.name]++
	}
	if bytes > 0 {
		m.sizes[k.name] = append(m.sizes[k.name], float64(bytes))
	}
}

// figures counts a transaction whose compare failed as a write too.
func (m *mix) figures() (all []measurement) {
	m.mu.Lock()
	defer m.mu.Unlock()
	var writes float64
	for _, count := range m.writes {
		writes += count
	}
	percent := func(name string, count float64) {
		all = append(all, measurement{name + ", % of writes", 100 * count / writes})
	}
	other := writes
	for _, name := range []string{"events", "pods", "leases"} {
		percent(name, m.writes[name])
		other -= m.writes[name]
	}
	percent("other kinds", other)
	percent("creates", m.requests[opCreate])
	percent("deletes", m.requests[opDelete]+m.requests[opStaleDelete])
	percent("failed compares", m.requests[opStaleUpdate]+m.requests[opStaleDelete])
	all = append(all, measurement{"gets per write", m.requests[opGet] / writes})
	for _, k := range kinds {
		if sizes := m.sizes[k.name]; k.share >= 10 && len(sizes) > 0 {
			all = append(all, measurement{k.name + ", median bytes", summarize(sizes).median})
		}
	}
	return all
}
