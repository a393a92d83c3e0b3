package logread

import (
	"errors"
	"slices"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// Replays holds the log reads in flight for the lagging subscriptions of a shard, at most one per subscription.
// It is owned by the shard's loop.
type Replays []*replay

// A replay is a log read in flight. Subscriptions at the same offset share the read and its frames.
type replay struct {
	from   record.Offset
	format fanout.Format
	done   []func(*core.Loop, []*fanout.Frame, error)
}

// Read runs log.EncodeFrames off the loop, and passes the result to done on the loop. The result is empty if the
// tenant exceeds its memory limit, and after a wait for the object store.
func (rs *Replays) Read(
	log Log, from, to record.Offset, format fanout.Format, maxFrames, maxBytes int,
	done func(*core.Loop, []*fanout.Frame, error),
) {
	for _, r := range *rs {
		if r.from == from && r.format == format {
			r.done = append(r.done, done)
			return
		}
	}
	cfg := &log.Scheduler.cfg
	r := &replay{from: from, format: format, done: []func(*core.Loop, []*fanout.Frame, error){done}}
	*rs = append(*rs, r)
	log.Submit(Bulk, func() {
		var frames []*fanout.Frame
		var err error
		// Thousands of reads may have been queued before the tenant reached the limit.
		if !cfg.Tenants.MemoryLimit.IsExceeded(log.Tenant.Memory) {
			frames, err = log.EncodeFrames(from, to, format, maxFrames, maxBytes)
		}
		if cfg.Loop.PostOffCore(core.Func(func(l *core.Loop) { rs.onRead(l, log, r, frames, err) })) != nil {
			fanout.ReleaseAll(frames)
		}
	})
}

// onRead finishes r, after waiting for the object store if necessary. The subscriptions then repeat their read, so they
// outlast an outage.
func (rs *Replays) onRead(l *core.Loop, log Log, r *replay, frames []*fanout.Frame, err error) {
	if !errors.Is(err, model.ErrTierUnavailable) {
		rs.finish(l, r, frames, err)
		return
	}
	log.AfterMiss(l, err, func(l *core.Loop, _ error) { rs.finish(l, r, nil, nil) })
}

// finish passes the result of r to every subscription that waits for it.
func (rs *Replays) finish(l *core.Loop, r *replay, frames []*fanout.Frame, err error) {
	*rs = slices.DeleteFunc(*rs, func(other *replay) bool { return other == r })
	for _, done := range r.done[1:] {
		for _, f := range frames {
			f.Retain(1)
		}
		done(l, slices.Clone(frames), err)
	}
	r.done[0](l, frames, err)
}

// EncodeFrames reads records in [from, to) from a durable log, and encodes them as at least one frame. The frames
// report hidden offsets and those that compaction by key has removed. If the read ends with such offsets, the last frame
// has no records. An expired tombstone that the reader may need is reported as lost, and there are no frames if
// compaction has interfered with the read. The caller must have a turn. It blocks on the disk, and has the errors of
// TryRead.
func (log Log) EncodeFrames(
	from, to record.Offset, format fanout.Format, maxFrames, maxBytes int,
) ([]*fanout.Frame, error) {
	state := log.Scheduler.cfg.Fanout
	limits := state.Limits()
	c := log.Open(from)
	defer c.Close()
	readLimits := wal.ReadLimits{Bytes: maxBytes, Records: maxFrames * limits.FrameRecords, To: to}
	bounds := log.HistoryBounds()
	isHistory := log.History != nil && !bounds.IsTiered && from < bounds.End
	if isHistory {
		readLimits.Records = maxFrames // each record may need its own frame
		switch end := log.expiredEnd(); {
		case end <= max(from, format.CompactedBefore):
		case end == from+1:
			p := fanout.NewFrameBuilder(state.SlabPool(), log.Tenant.Memory, limits)
			p.AddGap(end)
			return p.TakeFrames(), nil
		default:
			readLimits.To = min(to, end-1)
		}
	}
	if format.KeepsCompressed {
		c.KeepCompressed = fanout.FitsFrame
		readLimits.WholeOpaque = true
	}
	if err := c.Load(readLimits); err != nil {
		return nil, trimmedToCursorError(from, err)
	}
	if isHistory && log.HistoryBounds().Revision != bounds.Revision { // Further tombstones may have expired.
		return nil, nil
	}
	left := 0
	for i := range c.loaded {
		left += len(c.loaded[i].Records)
	}
	if format.OneBatchPerFrame {
		limits.FrameRecords = 1 // gives each batch its own frame
	}
	p := fanout.NewFrameBuilder(state.SlabPool(), log.Tenant.Memory, limits)
	next := from
	for b := range c.Batches {
		extendsFrame := b.Compressed == nil && p.CanExtendFrame(b.Base, len(b.Records), b.Count, b.HasAttributes)
		if p.FrameCount() >= maxFrames && !extendsFrame {
			break
		}
		p.AddRemoved(next, b.Base)
		next = b.Base + record.Offset(b.Count)
		hintBytes := left
		if isHistory || c.hiddenBatches > 0 {
			hintBytes = max(left, fanout.SlabBytesForFrames(min(len(c.loaded)+1, maxFrames)-p.FrameCount()))
		}
		publisher := ""
		if format.OneBatchPerFrame {
			publisher = b.publisher()
		}
		if b.Compressed != nil {
			p.AddCompressed(b.Base, b.Compressed, b.stored.DecodedBytes(), b.Count,
				b.AppendMicros, publisher, b.HasAttributes, hintBytes)
			left -= len(b.Compressed)
			continue
		}
		p.Add(b.Base, b.Records, b.Count, b.AppendMicros, publisher, b.HasAttributes, hintBytes)
		left -= len(b.Records)
	}
	if p.FrameCount() < maxFrames {
		p.AddRemoved(next, c.Offset())
	} else {
		c.Seek(next)
	}
	c.Suspend()
	return p.TakeFrames(), nil
}

// expiredEnd returns history.Directory.ExpiredEnd. It returns 0 if the directory is unreadable, which a Cursor reports.
func (log Log) expiredEnd() record.Offset {
	_, d, err := log.History.Load(log.WAL(), log.ID)
	if err != nil {
		return 0
	}
	return d.ExpiredEnd
}
