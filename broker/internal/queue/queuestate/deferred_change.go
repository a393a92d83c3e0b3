package queuestate

import (
	"encoding/binary"
	"math"
	"slices"

	"felix/wal/record"
)

// This file encodes, applies and undoes the changes of deferred sets. Each such change belongs to the
// checkpoint partition of the blocks that it affects, and not to the partition of its group.

// A WriteFunc appends a change of the given checkpoint partition to the changelog and applies it with
// State.Apply. The change is valid only during the call. All changes that one method passes to a WriteFunc
// must be committed or rolled back together.
type WriteFunc func(partition int, change []byte)

// appendRecordList encodes records, which are sorted by offset:
//
//	count, (offset delta, 2*attempts + has key, [key hash (8 bytes)], due)*
//
// The due time is a signed varint, relative to the due time of the previous record.
func appendRecordList(dst []byte, records []deferredRecord) []byte {
	dst = record.AppendUvarints(dst, uint64(len(records)))
	var previous deferredRecord
	for _, r := range records {
		dst = record.AppendUvarints(dst, uint64(r.offset-previous.offset), uint64(r.attempts)<<1|min(r.keyHash, 1))
		if r.keyHash != 0 {
			dst = binary.BigEndian.AppendUint64(dst, r.keyHash)
		}
		dst = binary.AppendVarint(dst, r.dueMicros-previous.dueMicros)
		previous = r
	}
	return dst
}

// recordList decodes the output of appendRecordList, and calls visit for each complete record.
func (r *reader) recordList(visit func(deferredRecord)) {
	var d deferredRecord
	for n := r.uvarint(); n > 0 && !r.truncated; n-- {
		d.offset += r.offset()
		flags := r.uvarint()
		d.attempts = uint16(flags >> 1)
		d.keyHash = 0
		if flags&1 != 0 {
			d.keyHash = r.uint64()
		}
		d.dueMicros += r.varint()
		if !r.truncated {
			visit(d)
		}
	}
}

// writeByBlock writes one change with the operation o for each block that contains some of the records.
// The records are sorted by offset.
func (g *Group) writeByBlock(p *Plan, o op, records []deferredRecord, write WriteFunc) {
	for len(records) > 0 {
		n := 1
		for n < len(records) && blockBase(records[n].offset) == blockBase(records[0].offset) {
			n++
		}
		p.buf = g.appendChange(p.buf[:0], o)
		if o == opDefer {
			p.buf = appendRecordList(p.buf, records[:n])
		} else {
			previous := record.Offset(0)
			for _, r := range records[:n] {
				p.buf = record.AppendUvarints(p.buf, uint64(r.offset-previous))
				previous = r.offset
			}
		}
		write(blockPartition(g.Partition, records[0].offset), p.buf)
		records = records[n:]
	}
}

// DropDeferred writes the changes that delete the group's deferred records in [from, to), at most one change
// per partition. It must accompany AppendSeek, AppendDelete and AppendMarkLost, which do not affect these
// records.
func (g *Group) DropDeferred(from, to record.Offset, write WriteFunc) {
	var isAffected [Partitions]bool
	for _, b := range g.deferred().blocksIn(from, to) {
		isAffected[blockPartition(g.Partition, b.base)] = true
	}
	for partition, affected := range isAffected {
		if affected {
			write(partition, g.appendChange(nil, opDropDeferred, uint64(partition), uint64(from), uint64(to)))
		}
	}
}

// deferred returns the group's deferred records, which may be nil.
func (g *Group) deferred() *deferredSet { return g.state.deferredSets[g.Name] }

// ensureDeferredSet returns the deferred set of the named group, and creates it if necessary.
func (s *State) ensureDeferredSet(name []byte) *deferredSet {
	d := s.deferredSets[string(name)]
	if d == nil {
		if s.deferredSets == nil {
			s.deferredSets = make(map[string]*deferredSet)
		}
		d = &deferredSet{name: string(name)}
		s.deferredSets[d.name] = d
	}
	return d
}

// applyDeferredChange applies opDefer, opUndefer or opDropDeferred. It does not create the group.
func (s *State) applyDeferredChange(changeOffset record.Offset, o op, name []byte, r *reader) {
	c := deferredChange{s, changeOffset, s.ensureDeferredSet(name), s.groups[string(name)]}
	switch o {
	case opDefer:
		r.recordList(c.add)
	case opUndefer:
		for offset := record.Offset(0); len(r.rest) > 0; {
			offset += r.offset()
			c.remove(offset)
		}
	case opDropDeferred:
		c.drop(int(r.uvarint()), r.offset(), r.offset())
	}
	s.updateDeferredBytes(c.set)
	if c.group != nil {
		s.updateTotals(c.group)
	}
}

// A deferredChange modifies a deferred set, and keeps the undo log and the group's index up to date.
type deferredChange struct {
	state  *State
	offset record.Offset // changelog offset of the change
	set    *deferredSet
	group  *Group // nil if recovery has not reached the creation of the group yet
}

func (c *deferredChange) add(r deferredRecord) {
	c.remove(r.offset)
	c.set.add(r)
	c.recordUndo(undoDefer, r, nil)
	c.state.uncommittedDeferrals++
	if c.group != nil && c.group.index != nil {
		c.group.index.addWaiting(r)
	}
}

func (c *deferredChange) remove(o record.Offset) {
	if r, ok := c.set.remove(o); ok {
		c.recordUndo(undoUndefer, r, nil)
		c.removeFromIndex(r)
	}
}

// drop removes the records in [from, to) from the blocks of one partition.
func (c *deferredChange) drop(partition int, from, to record.Offset) {
	if from == 0 && to == math.MaxUint64 && c.group != nil {
		c.group.index = nil // Building a new index is cheaper than emptying this index.
	}
	groupPartition := PartitionOf(c.set.name)
	for _, b := range slices.Clone(c.set.blocksIn(from, to)) {
		switch {
		case blockPartition(groupPartition, b.base) != partition:
		case from <= b.base && b.base+blockOffsets <= to:
			c.set.removeBlock(b.base)
			c.recordUndo(undoDropBlock, deferredRecord{offset: b.base}, b)
			for r := range b.all() {
				c.removeFromIndex(r)
			}
		default:
			for _, r := range slices.Collect(b.all()) {
				if from <= r.offset && r.offset < to {
					c.remove(r.offset)
				}
			}
		}
	}
}

func (c *deferredChange) removeFromIndex(r deferredRecord) {
	if c.group != nil && c.group.index != nil {
		c.group.index.removeWaiting(r.keyHash, r.offset)
	}
}

func (c *deferredChange) recordUndo(kind undoKind, r deferredRecord, b *deferredBlock) {
	e := entry{offset: r.offset, deadlineMicros: r.dueMicros, keyHash: r.keyHash, attempts: r.attempts}
	u := undoRecord{changeOffset: c.offset, kind: kind, entry: e, set: c.set, value: b}
	c.state.undoLog = append(c.state.undoLog, u)
}

// revertDeferred undoes in d a change of a deferred set. d is u.set, or a copy of some of its blocks.
func (u *undoRecord) revertDeferred(d *deferredSet) {
	switch e := u.entry; u.kind {
	case undoDefer:
		d.remove(e.offset)
	case undoUndefer:
		d.add(deferredRecord{e.offset, e.deadlineMicros, e.keyHash, e.attempts})
	case undoDropBlock:
		d.addBlock(u.value.(*deferredBlock).clone())
	}
}

// committedBlocks returns a copy of the blocks of d that belong to a partition, without their uncommitted
// changes.
func (s *State) committedBlocks(d *deferredSet, partition int) []*deferredBlock {
	var view deferredSet
	groupPartition := PartitionOf(d.name)
	for _, b := range d.blocks {
		if blockPartition(groupPartition, b.base) == partition {
			view.addBlock(b.clone())
		}
	}
	pending := s.uncommittedUndos()
	for i := len(pending) - 1; i >= 0; i-- {
		if u := &pending[i]; u.set == d && blockPartition(groupPartition, u.entry.offset) == partition {
			u.revertDeferred(&view)
		}
	}
	return view.blocks
}
