package tiering

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/logread"
	"felix/netio/flow"
	"felix/wal"
	"felix/wal/record"
)

// This file decides when objects are read back, and does so. See "Drops" in the package documentation.

const (
	// proofLifetime is how long a check allows a drop. It covers the wait for the next offer on a full disk.
	proofLifetime = 2 * time.Second
	// These limits let a large drop begin before all of its objects have been read.
	objectsPerCheck = 16
	bytesPerCheck   = 128 << 20
)

// errCheckDone ends the walk of a check.
var errCheckDone = errors.New("the check has read enough objects")

// errOnlyLocal describes an object that stands for lost records which a repair of the replica has brought back.
var errOnlyLocal = fmt.Errorf("%w: it lacks records that the disks have", tier.ErrCorrupt)

// A span is the range of offsets [from, to).
type span struct{ from, to record.Offset }

func (s span) isEmpty() bool { return s.from >= s.to }

func (s span) contains(other span) bool { return s.from <= other.from && other.to <= s.to }

// A check selects the blocks to read back. They overlap the span, and end at or before limit.
type check struct {
	span
	limit    record.Offset
	maySplit bool // the last block may extend beyond limit
}

// exactCheck returns a check of all offsets in s.
func exactCheck(s span) check { return check{span: s, limit: s.to, maySplit: true} }

func (c check) wants(block tier.Entry) bool {
	return block.From < c.to && (block.To <= c.limit || c.maySplit)
}

// A reading is the result of a check.
type reading struct {
	intact  span
	bytes   int64 // the size of the objects that were read or found to be corrupt
	next    span  // the block that is intact only in part or was not wanted; it may be empty
	corrupt tier.Entry
	cause   *tier.ObjectError // nil unless the object or page corrupt, which follows intact, is missing or corrupt
}

// A proof allows dropping the local copies in its span.
type proof struct {
	span
	expiresAt time.Duration
	rest      check // the part of the check that has exceeded its limits
}

// A dropPacer keeps a shard from reading a block back for each of its records. The block is normally dropped as a
// whole. If the end of the due records stays inside it, the block is split once.
type dropPacer struct {
	block    span // in which the last check has stopped
	wasSplit bool
	dueEnd   record.Offset // at the latest offer
	isSteady bool          // the previous offer had the same dueEnd
}

func (d *dropPacer) observeOffer(dueEnd record.Offset) {
	d.isSteady = dueEnd == d.dueEnd
	d.dueEnd = dueEnd
}

// allow adjusts c, and reports whether it would get beyond the previous check.
func (d *dropPacer) allow(c *check) bool {
	if c.maySplit || c.from < d.block.from || d.block.to <= c.limit {
		return true
	}
	c.maySplit = d.isSteady && !d.wasSplit
	return c.maySplit
}

func (d *dropPacer) learn(r reading) {
	d.wasSplit = !r.next.isEmpty() && r.intact.to > r.next.from
	d.block = r.next
}

// verify reads back the objects of t.check, and sets t.reading and t.confirmedAt.
func (o *Offloader) verify(ctx context.Context, t *task, p *plan) (err error) {
	if _, err := o.config.Bucket.Writable(); err != nil {
		return err
	}
	startedAt := o.config.Elapsed()
	t.check.from = max(t.check.from, p.bounds.LiveStart)
	t.reading, err = o.readBack(ctx, p, p.directory, t.check)
	if err == nil && o.config.Elapsed()-startedAt > proofLifetime {
		err = o.confirm(ctx, p.directory, t.reading.intact)
	}
	t.confirmedAt = o.config.Elapsed()
	return err
}

// readBack verifies the blocks that c selects in d, and the nodes above them. It stops at the first corruption, and
// fails if the store does not respond.
func (o *Offloader) readBack(ctx context.Context, p *plan, d *tier.Directory, c check) (reading, error) {
	objects, page, pageErr := o.findObjects(ctx, d, c.span)
	var bytes int64
	for _, object := range objects {
		bytes += object.ObjectBytes()
	}
	defer p.charge(min(bytes, tier.VerifyMemoryBytes))()

	r := reading{intact: span{c.from, c.from}}
	for i, v := range tier.Verify(ctx, o.config.Store, objects, c.from, c.wants) {
		object := objects[i]
		if v.Err == nil || isCorruption(v.Err) {
			r.bytes += object.StoredBytes
		}
		if v.Err == nil && object.StoredBytes == 0 {
			v.Err = p.confirmLoss(object, c.from)
		}
		if v.Err != nil {
			return r.withError(object, v.Err)
		}
		r.intact.to = min(v.End, c.limit)
		if v.End > c.limit {
			r.next = span{max(object.From, c.from), v.End}
			return r, nil
		}
		if v.End < object.To {
			r.next = span{v.End, v.Next.To}
			return r, nil
		}
	}
	return r.withError(page, pageErr)
}

// withError returns r with the corruption that err proves, or else returns err.
func (r reading) withError(node tier.Entry, err error) (reading, error) {
	if !isCorruption(err) {
		return r, err
	}
	r.corrupt = node
	r.cause, _ = errors.AsType[*tier.ObjectError](err)
	return r, nil
}

// isCorruption reports whether err proves that a node is missing or corrupt. A node of a later format is neither.
func isCorruption(err error) bool {
	return tier.IsPermanent(err) && !errors.Is(err, record.ErrUnknownFormat)
}

// findObjects returns the first objects that overlap s. After an error, it also returns the page that has caused it.
func (o *Offloader) findObjects(
	ctx context.Context, d *tier.Directory, s span,
) (objects []tier.Entry, page tier.Entry, err error) {
	var bytes int64
	err = d.Walk(tier.StoreLoader(ctx, o.config.Store), s.from, func(e tier.Entry) error {
		switch {
		case s.isEmpty() || e.From >= s.to || len(objects) == objectsPerCheck || bytes >= bytesPerCheck:
			return errCheckDone
		case e.Level == tier.LevelObject:
			objects = append(objects, e)
			bytes += e.StoredBytes
		default:
			page = e
		}
		return nil
	})
	if errors.Is(err, errCheckDone) {
		err = nil
	}
	return objects, page, err
}

// confirm reads the pages and indexes of s again, because the first objects of a slow check may be gone by now.
func (o *Offloader) confirm(ctx context.Context, d *tier.Directory, s span) error {
	objects, _, err := o.findObjects(ctx, d, s)
	if err != nil {
		return err
	}
	for _, v := range tier.Verify(ctx, o.config.Store, objects, s.from, func(tier.Entry) bool { return false }) {
		if v.Err != nil {
			return v.Err
		}
	}
	return nil
}

// confirmLoss takes an object of offsets that were lost before their upload. It fails unless all of them from the given
// offset on are still corrupt beyond repair.
func (p *plan) confirmLoss(object tier.Entry, from record.Offset) error {
	for from = max(from, object.From, p.bounds.LiveStart); from < object.To; {
		reader := p.log.WAL().BorrowReaderOffCore(p.log.ID, from)
		release := p.log.Acquire(logread.Bulk)
		_, err := reader.Read(wal.ReadLimits{Bytes: 1, Records: 1})
		release()
		reader.Recycle()
		if err == nil {
			return &tier.ObjectError{Key: object.Key(), From: from, To: object.To, Err: errOnlyLocal}
		}
		hole, isCorrupt := errors.AsType[*wal.CorruptionError](err)
		if !isCorrupt || !p.isBeyondRepair(from) {
			return p.log.ReadError(err)
		}
		from = max(hole.To, from+1)
	}
	return nil
}

// charge adds bytes to the memory of the process, and returns the function that removes them.
func (p *plan) charge(bytes int64) (release func()) {
	memory := p.Shard.Host().Config().Tenants.Memory
	memory.Add(flow.MemoryCleaner, bytes)
	return func() { memory.Add(flow.MemoryCleaner, -bytes) }
}
