package shard

import (
	"bytes"
	"errors"

	"felix/core"
	"felix/wal"
)

// A description is on its way into the lane.
type description struct {
	shard *Shard
	text  []byte
}

// Describe keeps a text about a durable stream in the lane of its first shard: enough to make the stream anew when the
// catalog is lost. It does not wait for the disk, as a start repeats what is missing. Calls for one stream come one
// after the other.
func (s *Stream) Describe(text []byte) {
	shard := s.Shards[0]
	_ = shard.host.loop.PostOffCore(core.Func(func(l *core.Loop) { // a closed loop has closed its lanes
		hl := shard.log.lane
		if hl.role != alone {
			return // every node has the catalog
		}
		hl.describes = append(hl.describes, description{shard, text})
		hl.describe(l)
		shard.host.commitLater(l)
	}))
}

// RestoreDescription has the lane take the text unless it has it. It runs before the loops do, and waits for the disk.
func (s *Stream) RestoreDescription(text []byte) {
	log := s.Shards[0].log
	have, _, _, err := log.lane.Log().ReadSnapshotSlotOffCore(log.id, SlotDescription)
	if err != nil || !bytes.Equal(have, text) {
		log.lane.describes = append(log.lane.describes, description{s.Shards[0], text})
	}
}

// describe appends what Describe was given, oldest first.
func (hl *Lane) describe(l *core.Loop) (did int) {
	for len(hl.describes) > 0 {
		d := &hl.describes[0]
		if !d.shard.gone { // a register behind the deletion would bring the shard back
			err := d.shard.startLog()
			if err == nil {
				hl.batch = wal.Batch{Kind: wal.KindSnapshotSlot, Slot: SlotDescription, Shard: d.shard.log.id,
					Base: d.shard.appended, Records: d.text}
				_, err = hl.Log().Append(&hl.batch, wal.Periodic, hl.token(d.shard, tokenOther))
				hl.batch.Records = nil
			}
			if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) {
				hl.host.retryLater(l)
				break
			}
		}
		*d = description{}
		hl.describes = hl.describes[1:]
		did++
	}
	return did
}
