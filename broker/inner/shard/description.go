package shard

import (
	"bytes"
	"errors"

	"felix/core"
	"felix/wal"
)

// A pendingDescription is on its way into the lane.
type pendingDescription struct {
	shard *Shard
	text  []byte
}

// Describe keeps a text about a durable stream in the lane of its first shard: enough to make the stream anew when the
// catalog is lost. It does not wait for the disk, as a start repeats what is missing. Calls for one stream come one
// after the other.
func (s *Stream) Describe(text []byte) {
	shard := s.Shards[0]
	_ = shard.host.loop.PostOffCore(core.Func(func(l *core.Loop) { // a closed loop has closed its lanes
		ln := shard.log.lane
		if ln.role != standalone {
			return // every node has the catalog
		}
		ln.descriptions = append(ln.descriptions, pendingDescription{shard, text})
		ln.writeDescriptions(l)
		shard.host.scheduleCommit(l)
	}))
}

// RestoreDescription has the lane take the text unless it has it. It runs before the loops do, and waits for the disk.
func (s *Stream) RestoreDescription(text []byte) {
	log := s.Shards[0].log
	have, _, _, err := log.lane.Log().ReadSnapshotSlotOffCore(log.id, SlotDescription)
	if err != nil || !bytes.Equal(have, text) {
		log.lane.descriptions = append(log.lane.descriptions, pendingDescription{s.Shards[0], text})
	}
}

// describe appends what Describe was given, oldest first.
func (ln *Lane) writeDescriptions(l *core.Loop) (progress int) {
	for len(ln.descriptions) > 0 {
		d := &ln.descriptions[0]
		if !d.shard.deleted { // a register behind the deletion would bring the shard back
			err := d.shard.startLog()
			if err == nil {
				ln.batch = wal.Batch{Kind: wal.KindSnapshotSlot, Slot: SlotDescription, Shard: d.shard.log.id,
					Base: d.shard.appended, Records: d.text}
				_, err = ln.Log().Append(&ln.batch, wal.Periodic, ln.token(d.shard, tokenOther))
				ln.batch.Records = nil
			}
			if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) {
				ln.host.scheduleRetry(l)
				break
			}
		}
		*d = pendingDescription{}
		ln.descriptions = ln.descriptions[1:]
		progress++
	}
	return progress
}
