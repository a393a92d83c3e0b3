package shard

import (
	"bytes"
	"errors"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/wal"
)

// A pendingDescription is a stream description that has not been written to the lane yet.
type pendingDescription struct {
	shard       *Shard
	description []byte
}

// StoreDescription stores text in the lane of a durable stream's first shard, so that the stream can be
// recreated if the catalog is lost. It does not wait for the disk, because RestoreDescription
// rewrites a missing description at the next start. Calls for the same stream must not be
// concurrent.
func (s *Stream) StoreDescription(text []byte) {
	shard := s.Shards()[0]
	// on error, the lanes are already closed
	_ = shard.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
		ln := shard.log.lane
		if ln.Role() != lane.Standalone {
			return // in a cluster, every node has a replica of the catalog
		}
		ln.pendingDescriptions = append(ln.pendingDescriptions, pendingDescription{shard, text})
		ln.writeDescriptions(l)
		shard.host.scheduleCommit(l)
	}))
}

// RestoreDescription queues text for writing, unless the lane already stores the same description.
// It must be called before the loops run, and blocks on the disk.
func (s *Stream) RestoreDescription(text []byte) {
	log := s.Shards()[0].log
	have, _, _, err := log.lane.Log().ReadSnapshotSlotOffCore(log.id, model.SlotDescription)
	if err != nil || !bytes.Equal(have, text) {
		log.lane.pendingDescriptions = append(log.lane.pendingDescriptions, pendingDescription{s.Shards()[0], text})
	}
}

// writeDescriptions appends the pending descriptions in order and returns how many it has handled.
func (ln *Lane) writeDescriptions(l *core.Loop) (progress int) {
	for len(ln.pendingDescriptions) > 0 {
		d := &ln.pendingDescriptions[0]
		if !d.shard.deleted && !d.shard.order.IsRetired { // a slot written after the deletion would recreate the shard
			err := d.shard.log.writeFirstOffset()
			if err == nil {
				err = d.shard.log.writeSlot(model.SlotDescription, d.shard.appended, d.description, wal.Periodic)
			}
			if errors.Is(err, wal.ErrBusy) || errors.Is(err, wal.ErrDiskFull) {
				ln.host.ScheduleRetry(l)
				break
			}
		}
		*d = pendingDescription{}
		ln.pendingDescriptions = ln.pendingDescriptions[1:]
		progress++
	}
	return progress
}
