package catalog

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
)

// A Recording can return a snapshot of any revision since its start, so that a backup need not delay commands while it
// chooses a revision. It keeps every new entry in memory, and is meant to last for seconds. It is safe for concurrent
// use.
type Recording struct {
	catalog *Catalog
	known   uint64 // see Record
	latest  atomic.Uint64

	// Catalog.mu guards these fields.
	base    *entry // the snapshot that entries follow; nil while the catalog is at the known revision
	entries []recordedEntry
}

type recordedEntry struct {
	revision uint64
	encoded  []byte
}

// Record starts a recording, which the caller must stop. known is the revision of a snapshot that the caller already
// has, or 0.
func (c *Catalog) Record(known uint64) *Recording {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := &Recording{catalog: c, known: known}
	r.latest.Store(c.state.revision)
	if known == 0 || known != c.state.revision {
		r.takeBase()
	}
	c.recordings = append(c.recordings, r)
	return r
}

// Stop ends the recording.
func (r *Recording) Stop() {
	c := r.catalog
	c.mu.Lock()
	defer c.mu.Unlock()
	c.recordings = slices.DeleteFunc(c.recordings, func(other *Recording) bool { return other == r })
}

func (r *Recording) takeBase() {
	r.catalog.pruneDeletedStreams()
	r.base = r.catalog.state.snapshot()
}

// add records an entry that is durable and about to be applied. The caller holds Catalog.mu.
func (r *Recording) add(e *entry) {
	if e.skipJournal {
		return
	}
	if r.base == nil {
		r.takeBase()
	}
	r.entries = append(r.entries, recordedEntry{e.Revision, e.encode()})
	r.latest.Store(e.Revision)
}

// Revision returns a revision that includes every durable change that is visible on this broker. It never blocks.
func (r *Recording) Revision() uint64 { return r.latest.Load() }

// Snapshot returns the catalog as of a revision since the start, in the format of Catalog.Snapshot. It returns nil for
// the known revision. In a cluster, it blocks until this node has applied the revision, but at most for commandTimeout.
// The result has no secrets; see passwords.go.
func (r *Recording) Snapshot(ctx context.Context, revision uint64) ([]byte, error) {
	c := r.catalog
	if revision > r.Revision() {
		ctx, cancel := context.WithTimeout(ctx, commandTimeout)
		defer cancel()
		if err := c.WaitForRevision(ctx, revision); err != nil {
			return nil, fmt.Errorf("wait for revision %d of the catalog: %w", revision, err)
		}
	}
	if revision == r.known && r.known != 0 {
		return nil, nil
	}
	c.mu.Lock()
	base, entries := r.base, r.entries
	c.mu.Unlock()
	var journal [][]byte
	for _, e := range entries {
		if e.revision <= revision {
			journal = append(journal, e.encoded)
		}
	}
	if len(journal) == 0 {
		return base.encodeForBackup(c.cfg.BackupKey), nil
	}
	state, err := Replay(slices.Insert(journal, 0, base.encode()))
	if err != nil {
		return nil, err
	}
	return state.snapshot().encodeForBackup(c.cfg.BackupKey), nil
}
