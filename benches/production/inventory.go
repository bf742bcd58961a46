package main

// What a soak has had acknowledged of each object, and its comparison with what a member holds.

import (
	"maps"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// An entry is the latest acknowledged write of a key. Its revision is 0 before the first one.
// An overwrite hides no loss, because its compare-and-swap has checked the write before it.
type entry struct {
	id, version int
	revision    int64
	isDeleted   bool
	pending     byte // the write that has no outcome yet, or 0
}

// An inventory has an entry for each key of a kind, also for the deleted ones.
type inventory struct {
	*kind
	mu      sync.Mutex
	entries map[string]entry
}

func newInventory(p *population) *inventory {
	v := &inventory{kind: p.kind, entries: map[string]entry{}}
	for _, b := range p.resting {
		v.entries[v.key(b.id)] = entry{id: b.id, version: b.version, revision: b.revision}
	}
	return v
}

// begin has to be called before the next request of b, a write, is sent.
func (v *inventory) begin(b burst) {
	v.set(entry{id: b.id, version: b.version, revision: b.revision, pending: b.requests[0]})
}

func (v *inventory) acknowledge(b burst, revision int64) {
	v.set(entry{id: b.id, version: b.nextVersion(), revision: revision, isDeleted: b.requests[0] == opDelete})
}

func (v *inventory) set(e entry) {
	name := v.key(e.id)
	v.mu.Lock()
	defer v.mu.Unlock()
	v.entries[name] = e
}

// compare returns the keys for which read finds something else than what was acknowledged.
// Writes may go on meanwhile.
func (v *inventory) compare(read func() []*mvccpb.KeyValue) (wrong []string) {
	copyEntries := func() map[string]entry {
		v.mu.Lock()
		defer v.mu.Unlock()
		return maps.Clone(v.entries)
	}
	before, stored := copyEntries(), map[string]*mvccpb.KeyValue{}
	for _, kv := range read() {
		stored[string(kv.Key)] = kv
	}
	for name, after := range copyEntries() {
		if !v.allows(before[name], after, stored[name]) {
			wrong = append(wrong, name)
		}
		delete(stored, name)
	}
	for name := range stored { // Nobody has written these.
		wrong = append(wrong, name)
	}
	return wrong
}

// allows says whether a read between two states of an entry may find kv, which is nil for an absent key.
func (v *inventory) allows(before, after entry, kv *mvccpb.KeyValue) bool {
	switch {
	case kv == nil:
		return before.revision == 0 || after.isDeleted || after.pending == opDelete
	case before.isDeleted:
		return false
	case kv.ModRevision == before.revision:
		return string(kv.Value) == v.generate(before.id, before.version)
	}
	return kv.ModRevision > before.revision && (after != before || after.pending != 0)
}
