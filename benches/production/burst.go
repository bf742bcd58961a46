package main

// Which request comes next in a cluster: its kind, its object, and its place in that object's burst.

import (
	"slices"
	"strings"
	"sync"
)

// A burst is an object, with the requests that it still has to get.
type burst struct {
	id, version int
	revision    int64
	requests    string
}

// A population holds the objects of a kind. An object has one request at a time, so no compare fails by chance.
type population struct {
	*kind
	mu              sync.Mutex
	resting, active []burst // the oldest first
	nextID, turn    int
}

// take returns the object whose request is next. Unless that request fails, the caller gives it to advance.
func (p *population) take() (b burst) {
	p.mu.Lock()
	defer p.mu.Unlock()
	// So many bursts interleave. At 500 writes a second, a pod then starts in about 1.5 s.
	if len(p.active) > p.share/8 {
		b, p.active = p.active[0], p.active[1:]
		return b
	}
	requests := p.bursts[p.turn%len(p.bursts)]
	p.turn++
	if requests[0] != opCreate && len(p.resting) == 0 {
		requests = string(opCreate)
	}
	if requests[0] == opCreate {
		b.id = p.nextID
		p.nextID++
	} else {
		b, p.resting = p.resting[0], p.resting[1:]
	}
	b.requests = requests
	return b
}

// advance takes an object back after its request. revision is that of the response.
func (p *population) advance(b burst, revision int64) {
	switch b.requests[0] {
	case opDelete:
		return
	case opCreate, opUpdate:
		b.version, b.revision = b.nextVersion(), revision
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if b.requests = b.requests[1:]; b.requests == "" {
		p.resting = append(p.resting, b)
	} else {
		p.active = append(p.active, b)
	}
}

// remove takes out the objects that were last written at or before revision. No request may be open.
func (p *population) remove(revision int64) (removed []burst) {
	p.mu.Lock()
	defer p.mu.Unlock()
	isOld := func(b burst) bool { return b.revision <= revision }
	for _, b := range slices.Concat(p.resting, p.active) {
		if isOld(b) {
			removed = append(removed, b)
		}
	}
	p.resting, p.active = slices.DeleteFunc(p.resting, isOld), slices.DeleteFunc(p.active, isOld)
	return removed
}

// changes says whether the next request is a write that should take effect.
func (b burst) changes() bool {
	return b.requests[0] == opCreate || b.requests[0] == opUpdate || b.requests[0] == opDelete
}

func (b burst) nextVersion() int {
	if b.revision == 0 {
		return 0
	}
	return b.version + 1
}

// newDeck returns an index of kinds for each request of 1,000 writes and their gets, in a seeded order.
func newDeck() (deck []int) {
	for i, k := range kinds {
		if all := strings.Join(k.bursts, ""); all != "" {
			writes := len(all) - strings.Count(all, string(opGet))
			for range (k.share*len(all) + writes/2) / writes {
				deck = append(deck, i)
			}
		}
	}
	seeded("deck", 0).Shuffle(len(deck), func(i, j int) { deck[i], deck[j] = deck[j], deck[i] })
	return deck
}
