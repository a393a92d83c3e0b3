package logread

import (
	"cmp"
	"errors"
	"fmt"
	"math"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/objstore/tiercache"
	"felix/wal"
	"felix/wal/record"
)

// This file reads tiered records from the cache; see "Tiered shards" in the package documentation. Nothing here waits
// for the object store.

// lostBeforeUpload is the reason in the *wal.CorruptionError for offsets that were uploaded without their records.
const lostBeforeUpload = "they were lost before their upload"

var errNoStore = errors.New("this broker has no object store; set object_store")

// A missError reports that the cache lacks tiered records. Its text omits the cause, because it is sent to tenants and
// the store's errors contain addresses.
type missError struct {
	source Source
	from   record.Offset
	ready  <-chan struct{} // signals the time for the next attempt; nil if the request has failed
}

func (e *missError) Error() string {
	return fmt.Sprintf("read %s at offset %d: %v", e.source.Name(), e.from, model.ErrTierUnavailable)
}

func (e *missError) Unwrap() error { return model.ErrTierUnavailable }

// tierError converts an error of the cache or the directory into a *missError, or into an error that wraps
// model.ErrTierLost. It does not wrap the cause, because readers skip the range of a wal.CorruptionError.
func (log Log) tierError(from record.Offset, err error) error {
	if err == nil {
		return nil
	}
	if removed := log.RemovalErr(); removed != nil {
		return removed
	}
	if pending, ok := errors.AsType[*tiercache.PendingError](err); ok {
		return &missError{log.Source, from, pending.Ready}
	}
	if needsOperator(err) {
		return fmt.Errorf("read %s at offset %d: %v: %w", log.Name(), from, withoutLocation(err), model.ErrTierLost)
	}
	return &missError{source: log.Source, from: from}
}

// withoutLocation removes the store's location from the error for a missing object, because tenants receive its text.
func withoutLocation(err error) error {
	object, ok := errors.AsType[*tier.ObjectError](err)
	if !ok || !errors.Is(err, objstore.ErrNotFound) {
		return err
	}
	return &tier.ObjectError{Key: object.Key, From: object.From, To: object.To, Err: objstore.ErrNotFound}
}

// needsOperator reports whether a read of tiered records would fail with err again.
func needsOperator(err error) bool {
	_, isUndecodable := errors.AsType[*wal.CorruptionError](err)
	lacksDirectory := errors.Is(err, ErrTierDirectory) && !errors.Is(err, errBeingRepaired)
	return isUndecodable || lacksDirectory || errors.Is(err, errNoStore) || tier.IsPermanent(err)
}

// A blockLookup is readLookup, or peekLookup if the read follows later.
type blockLookup func(*tiercache.Cache, string, *tier.Directory, record.Offset, record.Offset) (*tier.Block, error)

var readLookup, peekLookup blockLookup = (*tiercache.Cache).Block, (*tiercache.Cache).Peek

// tierBlock returns the cached block that contains from, or else requests it. If the reader is sequential, the cache also
// requests the following blocks below readAheadTo. tierBlock may block on the disk. Its errors are a *wal.TrimmedError
// and those of tierError.
func (log Log) tierBlock(lookUp blockLookup, from, readAheadTo record.Offset) (*tier.Block, error) {
	bounds, d, err := log.TierDirectory()
	if from < bounds.Start {
		return nil, &wal.TrimmedError{Shard: log.ID, Requested: from, Start: bounds.Start}
	}
	if err != nil {
		return nil, log.tierError(from, err)
	}
	return log.cachedBlock(lookUp, d, from, min(readAheadTo, bounds.LiveStart))
}

// cachedBlock is like tierBlock for a loaded directory, and does not block.
func (log Log) cachedBlock(lookUp blockLookup, d *tier.Directory, from, readAheadTo record.Offset) (*tier.Block, error) {
	cache := log.Scheduler.cfg.Tier
	if cache == nil {
		return nil, log.tierError(from, errNoStore)
	}
	block, err := lookUp(cache, log.Tenant.Name, d, from, readAheadTo)
	return block, log.tierError(from, err)
}

// tierLoader returns a loader of a directory's lower levels that does not block.
func (log Log) tierLoader() tier.Loader {
	if cache := log.Scheduler.cfg.Tier; cache != nil {
		return cache.Loader(log.Tenant.Name)
	}
	return func(tier.Entry) ([]tier.Entry, error) { return nil, errNoStore }
}

// CachedEnd returns an offset up to which a durable shard's records from the given offset on are local, cached or
// trimmed. It returns from only if the first record is none of these. It does not block, so an event loop may call it.
func (log Log) CachedEnd(from record.Offset) record.Offset {
	bounds := log.HistoryBounds()
	if from >= remoteEnd(bounds) && !log.corruptCopies().contains(from) {
		return math.MaxUint64
	}
	if from < bounds.Start {
		return bounds.Start
	}
	d := log.cachedTierDirectory(bounds)
	if d == nil {
		return from
	}
	block, err := log.cachedBlock(peekLookup, d, from, bounds.LiveStart)
	if err != nil {
		return from
	}
	return block.To
}

// loadTiered implements Load for an offset that the live log of a tiered shard lacks. It loads records of one block.
// If the rest of the block is hidden, it only advances the cursor.
func (c *Cursor) loadTiered(limits wal.ReadLimits) (err error) {
	from, end := c.Offset(), cmp.Or(limits.To, math.MaxUint64)
	readAheadTo := end
	if c.skipsReadAhead {
		readAheadTo = 0
	}
	c.block, err = c.log.tierBlock(readLookup, from, readAheadTo)
	if err != nil {
		return err
	}
	if c.block.IsLost() {
		return &wal.CorruptionError{Shard: c.log.ID, From: from, To: c.block.To, Reason: lostBeforeUpload}
	}
	for len(c.loaded) == 0 && c.Offset() < min(end, c.block.To) {
		c.readBlock(limits)
	}
	if c.needsOnlyTimes {
		return nil
	}
	return c.log.tierError(from, c.decodeLoaded(limits.Bytes))
}

// readBlock is like readVisible for c.block, all of whose transactions have ended.
func (c *Cursor) readBlock(limits wal.ReadLimits) {
	c.blockBatches = c.block.Read(c.blockBatches[:0], c.Offset(), limits)
	c.Seek(c.blockBatches[len(c.blockBatches)-1].End())
	c.loaded = c.blockBatches[:0]
	for i := range c.blockBatches {
		b := &c.blockBatches[i]
		if !c.showsTransactions && c.block.IsHidden(b) {
			c.hiddenBytes += len(b.Records)
			c.hiddenBatches++
			continue
		}
		b.Shard = c.log.ID
		c.loaded = append(c.loaded, *b)
	}
}

// firstTiered returns the offset of the first tiered record that was appended at or after micros, or else the end of the
// tiered records. It blocks and fails like tierBlock, but never reports a trim.
func (log Log) firstTiered(micros int64) (record.Offset, error) {
	bounds, d, err := log.TierDirectory()
	from := bounds.Start
	if err != nil || len(d.Entries) == 0 || micros <= d.Entries[0].FirstAppendMicros {
		return from, log.tierError(from, err)
	}
	for {
		entry, ok, err := d.FindTime(log.tierLoader(), from, micros)
		if err != nil || !ok {
			return max(from, d.End()), log.tierError(from, err)
		}
		block, err := log.cachedBlock(readLookup, d, entry.From, 0)
		if err != nil {
			return 0, err
		}
		if offset, ok := block.FindTime(from, micros); ok {
			return offset, nil
		}
		from = block.To
	}
}

// probeTiered implements probeTimestamps for a probe that starts below RemoteEnd. It stops at that offset.
func (log Log) probeTiered(probe *record.TimestampProbe) error {
	bounds, d, err := log.TierDirectory()
	probe.End = min(probe.End, max(bounds.LiveStart, probe.From))
	probe.From = min(max(probe.From, bounds.Start), probe.End)
	probe.To = probe.From
	if err == nil && probe.From < probe.End {
		err = d.Probe(log.tierLoader(), probe)
	}
	return log.tierError(probe.From, err)
}
