package tiering

import (
	"context"
	"errors"
	"fmt"
	"math"

	"felix/broker/internal/objstore/tier"
	"felix/wal"
	"felix/wal/record"
)

// repair reads back the objects of t.suspect, and replaces the first one that is corrupt. After a success,
// t.reading.intact ends where the next repair must continue.
func (o *Offloader) repair(ctx context.Context, t *task, p *plan) (err error) {
	suspected := span{max(t.suspect.from, p.bounds.LiveStart), t.suspect.to}
	if suspected.from >= min(suspected.to, p.directory.End()) {
		t.reading.intact = suspected
		return nil
	}
	if _, err := o.config.Bucket.Writable(); err != nil {
		return err
	}
	t.reading, err = o.readBack(ctx, p, p.directory, exactCheck(suspected))
	if err != nil || t.reading.cause == nil {
		return err
	}
	corrupt := t.reading.corrupt
	replace := func(ctx context.Context, w tier.Writer) (*tier.Directory, int, error) {
		return o.putReplacement(ctx, t, p, w)
	}
	if err := o.upload(ctx, t, p, replace); err != nil {
		return fmt.Errorf("replace the lost object %s: %w", corrupt.Key(), err)
	}
	o.config.Log.Warn("tiering: replaced a missing or corrupt object; find out what has changed the bucket",
		"object", corrupt.Key(), "error", t.reading.cause.Err)
	return nil
}

// putReplacement stores one object that replaces as much of t.reading.corrupt as possible, and reads it back. It
// returns the directory that includes the object, and the object's size.
func (o *Offloader) putReplacement(ctx context.Context, t *task, p *plan, w tier.Writer) (*tier.Directory, int, error) {
	corrupt, start := t.reading.corrupt, max(p.bounds.Start, p.log.FirstOffset())
	maxBytes, bufferBytes := math.MaxInt, corrupt.StoredBytes
	if corrupt.Level != tier.LevelObject {
		maxBytes = int(o.config.Settings.TierObjectBytes)
		bufferBytes = min(bufferBytes, o.config.Settings.TierObjectBytes)
	}
	var b tier.Builder
	defer p.grow(&b, bufferBytes)()
	needed := span{max(corrupt.From, start), corrupt.To}
	got, err := o.gather(ctx, p, &b, corrupt, needed, maxBytes)
	if err != nil {
		return nil, 0, err
	}
	bytes := b.Len()
	d, err := w.Replace(ctx, p.directory, &b, corrupt, start)
	if err != nil {
		return nil, 0, storeError{err}
	}
	r, err := o.readBack(ctx, p, d, exactCheck(got))
	if r.cause != nil {
		err = r.cause
	}
	if err != nil {
		return nil, 0, fmt.Errorf("read the new object back: %w", err)
	}
	t.reading.intact.to = got.to
	return d, bytes, nil
}

// gather adds the first run of needed records that reaches into the live log to b, and returns its offsets. It prefers
// the live log, and takes the records that are corrupt or dropped there from the intact blocks of the corrupt object.
func (o *Offloader) gather(
	ctx context.Context, p *plan, b *tier.Builder, corrupt tier.Entry, needed span, maxBytes int,
) (span, error) {
	got := span{needed.from, needed.from}
	var localErr error
	for got.to < needed.to {
		gapEnd := p.bounds.LiveStart
		if got.to >= p.bounds.LiveStart {
			end, err := p.readLocal(b, span{got.to, needed.to}, maxBytes, math.MaxInt64)
			got.to = end
			hole, isCorrupt := errors.AsType[*wal.CorruptionError](err)
			if !isCorrupt {
				return got, p.log.ReadError(err)
			}
			localErr = err
			gapEnd = max(hole.To, got.to+1)
		}
		gap := span{got.to, min(gapEnd, needed.to)}
		isFilled, err := o.salvage(ctx, b, corrupt, gap)
		switch {
		case err != nil:
			return got, err
		case isFilled:
			got.to = b.End()
		case gap.from >= p.bounds.LiveStart && !p.isBeyondRepair(gap.from):
			return got, p.log.ReadError(localErr)
		case got.to > max(got.from, p.bounds.LiveStart):
			return got, nil
		case corrupt.StoredBytes == 0:
			got.to = gap.to
			return got, b.AddLost(gap.from, gap.to)
		default: // The directory keeps referring to the corrupt node, which an operator may still recover.
			b.Reset()
			got = span{gap.to, gap.to}
		}
	}
	if got.to <= max(got.from, p.bounds.LiveStart) {
		return got, fmt.Errorf("the local copy is corrupt too; recover the object, or trim the shard to offset %d: %v",
			needed.to, localErr)
	}
	return got, nil
}

// salvage adds the records of gap that its first block has to b. It returns false if that block is unreadable.
func (o *Offloader) salvage(ctx context.Context, b *tier.Builder, corrupt tier.Entry, gap span) (bool, error) {
	if corrupt.Level != tier.LevelObject || corrupt.StoredBytes == 0 {
		return false, nil
	}
	block, err := o.readBlock(ctx, corrupt, gap.from)
	if isCorruption(err) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return true, b.AddFrom(block, gap.from, gap.to)
}

func (o *Offloader) readBlock(ctx context.Context, object tier.Entry, offset record.Offset) (*tier.Block, error) {
	d := tier.Directory{Entries: []tier.Entry{object}}
	block, err := d.FindBlock(tier.StoreLoader(ctx, o.config.Store), offset)
	if err != nil {
		return nil, err
	}
	return tier.ReadBlock(ctx, o.config.Store, block)
}
