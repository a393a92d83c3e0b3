package logread

import (
	"sync"

	"felix/core"
)

// changedParts is the set of a session's parts whose shards have changed. It is safe for concurrent use.
type changedParts struct {
	mu    sync.Mutex // also guards FetchPart.isChanged
	parts []*FetchPart
}

// NewSessionFetch returns a fetch for a series of requests. After a part has been collected, it watches its shard
// until it is passed to RemoveOffCore, which takes the place of CloseOffCore. The caller therefore need not select a
// part that has reached the end of its shard: CollectOffCore adds the part to the selection when the shard changes.
func NewSessionFetch() *Fetch {
	f := NewFetch(nil)
	f.changed = new(changedParts)
	return f
}

func (f *Fetch) isSession() bool { return f.changed != nil }

// Select replaces the parts that CollectOffCore collects, and returns the borrowed frames. Earlier parts have
// priority. A fetch that is not a session must not have been collected yet.
func (f *Fetch) Select(parts []*FetchPart) {
	f.ReleaseFrames()
	f.missingBytes.Store(0)
	for _, p := range f.parts {
		p.isSelected = false
		if cap(p.frames) > maxIdleFrameCapacity {
			p.frames = nil
		}
	}
	clear(f.parts)
	f.parts = f.parts[:0]
	clear(f.cores)
	f.cores = f.cores[:0]
	for _, p := range parts {
		f.selectPart(p)
	}
}

// maxIdleFrameCapacity limits the list of frames that a part keeps for reuse, so that its size is bounded.
const maxIdleFrameCapacity = 8

// Selected returns the parts of the last Select, followed by the parts that CollectOffCore has added. The slice is
// valid until the next Select.
func (f *Fetch) Selected() []*FetchPart { return f.parts }

// TakeChanged passes each part of a session whose shard has changed to visit, which must not block. The caller must
// select or remove these parts, because they may have stopped watching their shards.
func (f *Fetch) TakeChanged(visit func(*FetchPart)) {
	if !f.isSession() {
		return
	}
	f.changed.mu.Lock()
	defer f.changed.mu.Unlock()
	for _, p := range f.changed.parts {
		p.isChanged = false
		if !p.isRemoved {
			visit(p)
		}
	}
	clear(f.changed.parts)
	f.changed.parts = f.changed.parts[:0]
}

// RemoveOffCore ends the watches of parts that are not selected, without waiting for the loops. The parts must not be
// used again.
func (f *Fetch) RemoveOffCore(parts []*FetchPart) {
	var removed Fetch // groups the parts by core
	for _, p := range parts {
		p.isRemoved = true
		removed.selectPart(p)
	}
	for _, c := range removed.cores {
		_ = c.scheduler.cfg.Loop.PostOffCore(core.Func(c.stopWaiting)) // fails only if the loop has stopped
	}
}

// markChanged makes the session of a waiting part collect it in its next round. It must precede the wakeup.
func (p *FetchPart) markChanged() {
	changed := p.waitingFetch.changed
	if changed == nil {
		return
	}
	changed.mu.Lock()
	defer changed.mu.Unlock()
	if !p.isChanged {
		p.isChanged = true
		changed.parts = append(changed.parts, p)
	}
}

// notify reports records that have become readable to the fetch of a waiting part.
func (p *FetchPart) notify(bytes int) {
	f := p.waitingFetch
	p.markChanged()
	f.countBytes(bytes)
	f.resumeIfWoken(p.waitingLoop)
	if f.isSession() && f.missingBytes.Load() <= 0 {
		p.stopWaiting() // until the next round, so that an abandoned session costs the shard nothing
	}
}

// NotifyTrimmed reports a new start of the shard to the sessions, without ending their waits.
func (fs *Fetches) NotifyTrimmed() {
	for p := fs.waiters.Front(); p != nil; p = p.waiterLink.Next() {
		p.markChanged()
	}
}
