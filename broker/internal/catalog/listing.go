package catalog

import (
	"hash/maphash"
	"sync/atomic"

	"felix/broker/internal/shard"
)

// streamChangeSignals holds the channels of StreamsChanged. Tenants share them by the hash of their names,
// so the table needs no cleanup. An element is nil while no caller waits for it.
type streamChangeSignals [256]atomic.Pointer[chan struct{}]

// streamChangeSignal returns the tenant's element of c.streamChanges.
func (c *Catalog) streamChangeSignal(tenant string) *atomic.Pointer[chan struct{}] {
	return &c.streamChanges[maphash.String(c.names.seed, tenant)%uint64(len(c.streamChanges))]
}

// StreamsChanged returns a channel that is closed when a stream of the tenant is next created, deleted
// or patched. It may also be closed without such a change. Call it before reading the streams.
func (c *Catalog) StreamsChanged(tenant string) <-chan struct{} {
	signal := c.streamChangeSignal(tenant)
	for {
		if changed := signal.Load(); changed != nil {
			return *changed
		}
		signal.CompareAndSwap(nil, new(make(chan struct{})))
	}
}

// announceStreamChanges closes the channels of StreamsChanged after e has been applied. The caller holds
// c.listingMu.
func (c *Catalog) announceStreamChanges(e *entry, created *stream, deleted []*shard.Stream) {
	announce := func(s *shard.Stream) {
		if changed := c.streamChangeSignal(s.Config.Tenant).Swap(nil); changed != nil {
			close(*changed)
		}
	}
	if created != nil {
		announce(created.Stream)
	}
	if len(deleted) > 0 {
		announce(deleted[0]) // an entry deletes the streams of only one tenant
	}
	if patched := c.state.streams[e.StreamID]; e.Op == opPatchStream && patched != nil {
		announce(patched.Stream)
	}
}

// LiveStreamByID returns the open stream or cache with the given ID, or nil. Unlike StreamByID, it also works
// on a standalone broker and never returns a deleted stream, but it may wait for a change of the catalog.
func (c *Catalog) LiveStreamByID(id uint64) *shard.Stream {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	s := c.state.streams[id]
	if s == nil || s.Deleted() || len(s.Shards()) == 0 {
		return nil
	}
	return s.Stream
}

// WasStreamDeleted reports whether the stream with the given ID no longer exists. It returns false for a stream whose
// creation this broker has not applied.
func (c *Catalog) WasStreamDeleted(id uint64) bool {
	c.stateMu.RLock()
	defer c.stateMu.RUnlock()
	s := c.state.streams[id]
	return id <= c.state.revision && (s == nil || s.Deleted()) // An ID is the revision of the creation.
}
