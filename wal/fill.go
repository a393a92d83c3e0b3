package wal

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"felix/wal/record"
)

// This file moves committed records and registers from one lane to another, by shard and offset: for a copy that is
// new, late or damaged, and for backups.

// A Lack is what a lane should have and has not: the records [From, To) of a shard, or the register in Slot that folds
// up to From.
type Lack struct {
	Shard    uint64
	From, To record.Offset
	Slot     uint8 // 0 for records
}

// maxRotten bounds the damage that a lane remembers of its reads. More is found again.
const maxRotten = 256

// noteRotten remembers what a read has found damaged.
func (l *Lane) noteRotten(found Lack) {
	x := l.idx
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.self != 0 && len(x.rotten) < maxRotten && !slices.Contains(x.rotten, found) {
		x.rotten = append(x.rotten, found)
		l.opts.Notify()
	}
}

// RottenOffCore reports whether reads have found damage that is not filled in yet.
func (l *Lane) RottenOffCore() bool {
	l.idx.mu.RLock()
	defer l.idx.mu.RUnlock()
	return len(l.idx.rotten) > 0
}

// LacksOffCore lists what the lane lacks of its committed entries, registers first. It waits for no disk.
func (l *Lane) LacksOffCore() []Lack {
	x := l.idx
	x.mu.Lock()
	defer x.mu.Unlock()
	x.rotten = slices.DeleteFunc(x.rotten, func(k Lack) bool {
		s := x.shards[k.Shard]
		return s == nil || k.Slot == 0 && k.To <= max(k.From, s.start) || k.Slot != 0 && s.register(k.Slot, k.From) == nil
	})
	all := slices.Clone(x.rotten)
	for id, s := range x.shards {
		for _, h := range s.holes() {
			all = append(all, Lack{Shard: id, From: h.From, To: h.To})
		}
		for _, r := range s.registers {
			if r.seg == nil {
				all = append(all, Lack{Shard: id, From: r.offset, Slot: r.slot})
			}
		}
	}
	slices.SortFunc(all, func(a, b Lack) int {
		return cmp.Or(cmp.Compare(b.Slot, a.Slot), cmp.Compare(a.Shard, b.Shard), cmp.Compare(a.From, b.From))
	})
	return all
}

// register returns the one in a slot if it folds up to an offset, else nil.
func (s *shardIndex) register(slot uint8, offset record.Offset) *register {
	for i := range s.registers {
		if r := &s.registers[i]; r.slot == slot && r.offset == offset {
			return r
		}
	}
	return nil
}

// FetchOffCore returns what the lane has of lacks, in their order and in the form of an entry's Data: about one group,
// and nothing when it has none of them. It blocks for the disk. The error is a failed read.
func (l *Lane) FetchOffCore(lacks []Lack) ([]byte, error) {
	var g openGroup
	for _, k := range lacks {
		if len(g.body) >= l.opts.MaxGroupBytes || len(g.dir) == maxGroupEntries {
			break
		}
		if err := l.fetch(&g, k); err != nil {
			return nil, err
		}
	}
	if len(g.dir) == 0 {
		return nil, nil
	}
	return packBatches(g.dir, g.body), nil
}

// fetch adds the beginning of what the lane has of k to g.
func (l *Lane) fetch(g *openGroup, k Lack) error {
	if k.Slot != 0 {
		value, offset, ok, err := l.RegisterOffCore(k.Shard, k.Slot)
		if ok && offset == k.From {
			g.add(&Batch{Kind: KindRegister, Slot: k.Slot, Shard: k.Shard, Base: offset, Records: value}, OnCommit, 0)
		}
		if errors.As(err, new(*DamageError)) {
			return nil
		}
		return err
	}
	r := l.NewReaderOffCore(k.Shard, k.From)
	defer r.Close()
	for r.Offset() < k.To {
		batches, err := r.Read(Limits{Bytes: l.opts.MaxGroupBytes - len(g.body), Records: 1 << 30, To: k.To})
		if trimmed, ok := errors.AsType[*TrimmedError](err); ok {
			r.Seek(trimmed.Start)
			continue
		}
		if damaged, ok := errors.AsType[*DamageError](err); ok {
			r.Seek(max(damaged.To, r.Offset()+1))
			continue
		}
		if errors.Is(err, ErrUnknownShard) {
			break
		}
		for i := range min(len(batches), maxGroupEntries-len(g.dir)) {
			g.add(&batches[i], OnCommit, 0)
		}
		return err
	}
	return nil
}

// FillOffCore writes what FetchOffCore of another copy has returned, and blocks until it is on disk. Errors: ErrBusy or
// ErrDiskFull, after which it may be tried again, that of CheckBatches, or that of a stopped lane.
func (l *Lane) FillOffCore(data []byte) error {
	if err := CheckBatches(data); err != nil {
		return err
	}
	if least := l.noRoomFor.Load(); l.diskFull.Load() || least > 0 && Cost(data) >= least {
		return ErrDiskFull
	}
	j := &job{fill: true, reply: make(chan error, 1)}
	for b := range Batches(data) {
		b.moved = true
		j.batches = append(j.batches, *b)
	}
	err := l.ask(j)
	if errors.Is(err, ErrBusy) {
		l.wantRoom.Store(Cost(data))
		l.keep.poke()
	}
	return err
}

// wants says whether b is a part of what the lane has committed.
func (l *Lane) wants(b *Batch) bool {
	x := l.idx
	x.mu.RLock()
	defer x.mu.RUnlock()
	s := x.shards[b.Shard]
	if s != nil && b.Kind == KindRegister {
		return s.register(b.Slot, b.Base) != nil
	}
	return s != nil && b.Kind.takesOffsets() && b.End() <= x.endAt(s, 0)
}

// healed removes what b has replaced from the known damage. Caller holds mu for writing.
func (x *index) healed(b *Batch) {
	for i := len(x.rotten) - 1; i >= 0; i-- {
		if k := &x.rotten[i]; k.Shard == b.Shard && k.Slot == b.Slot && b.Base <= max(k.From, x.shard(k.Shard).start) {
			if k.From = max(k.From, b.End()); k.From >= k.To {
				x.rotten = slices.Delete(x.rotten, i, i+1)
			}
		}
	}
}

// holdFor is how long a hold lasts that is not renewed.
const holdFor = 30 * time.Second

// HoldOffCore asks the owner to put off compaction for holdFor: somebody reads what a Snapshot names.
func (l *Lane) HoldOffCore() {
	if !l.AbsentOffCore() {
		l.hold.Store(l.opts.Now().Add(holdFor).UnixNano())
	}
}

// Held reports whether a hold lasts. A full disk ends it.
func (l *Lane) Held() bool {
	until := l.hold.Load()
	if until != 0 && (l.diskFull.Load() || l.crowded || l.opts.Now().UnixNano() > until) {
		return !l.hold.CompareAndSwap(until, 0)
	}
	return until != 0
}
