package tiering

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore/bucket"
	"felix/core/pace"
)

const (
	// maxMarks limits the objects that a marker remembers. Further reports are discarded, and return with the readers'
	// next attempts.
	maxMarks = 1024
	// markLifetime is how long the reports of a marked object are ignored. A sweep may have deleted the mark by then.
	markLifetime = time.Minute
	// markShutdownTime is how long the pending marks may delay a shutdown.
	markShutdownTime = 2 * time.Second
)

// A marker stores marks for the objects that may be corrupt, so that the sweeper learns of them even after a restart.
// It is safe for concurrent use.
type marker struct {
	config *Config
	wake   chan struct{}

	mu       sync.Mutex
	pending  map[string]bool          // by the key of the object
	storedAt map[string]time.Duration // readings of Config.Elapsed, by the key of the object
}

func newMarker(config *Config) *marker {
	return &marker{
		config: config, wake: make(chan struct{}, 1), pending: map[string]bool{}, storedAt: map[string]time.Duration{},
	}
}

// add requests a mark for the object with the given key. It does not block.
func (m *marker) add(object string) {
	now := m.config.Elapsed()
	m.mu.Lock()
	defer m.mu.Unlock()
	maps.DeleteFunc(m.storedAt, func(_ string, at time.Duration) bool { return now-at >= markLifetime })
	if _, isStored := m.storedAt[object]; isStored || len(m.pending)+len(m.storedAt) >= maxMarks {
		return
	}
	m.pending[object] = true
	pace.Wake(m.wake)
}

// run stores the requested marks until ctx ends, and then makes a last attempt. It retries for as long as the store
// fails or the cluster does not own the prefix. Meanwhile, the sweeper gets the reports through the health monitor.
func (m *marker) run(ctx context.Context) {
	var pause time.Duration
	for ctx.Err() == nil {
		if m.storePending(ctx) != nil {
			pause = recheckBackoff.Next(pause)
			pace.Sleep(ctx, pause)
			continue
		}
		pause = 0
		select {
		case <-m.wake:
		case <-ctx.Done():
		}
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), markShutdownTime)
	defer cancel()
	if err := m.storePending(ctx); err != nil {
		m.config.Log.Warn("tiering: could not mark an object as corrupt; run `felix restore URL` to find it again",
			"error", err)
	}
}

// storePending stops at the first error.
func (m *marker) storePending(ctx context.Context) error {
	m.mu.Lock()
	objects := slices.Sorted(maps.Keys(m.pending))
	m.mu.Unlock()
	for _, object := range objects {
		timeline, err := m.config.Bucket.Writable()
		if err != nil {
			return err
		}
		if key, _ := bucket.ParseKey(object); key.Kind == bucket.KindTier {
			if err := backup.PutMark(ctx, m.config.Store, key.Mark(timeline)); err != nil {
				return err
			}
		}
		now := m.config.Elapsed()
		m.mu.Lock()
		delete(m.pending, object)
		m.storedAt[object] = now
		m.mu.Unlock()
	}
	return nil
}
