package changelog

import "felix/wal"

// A reservation is the space that a changelog holds in its lane for the next batch. It includes SlotClock, which may have
// to precede that batch. Otherwise the batches of many changelogs could hold all space while each of them waits for its slot.
type reservation struct {
	totalBytes int64
	clockBytes int64 // the part of totalBytes that is for SlotClock
}

// add reserves space for changes, and has the errors of wal.Lane.Reserve.
func (r *reservation) add(log *wal.Lane, bytes int, mayUseReserve bool) error {
	startsBatch := r.totalBytes == 0
	if startsBatch {
		bytes += wal.MaxBatchOverheadBytes + clockSlotBytes
	}
	if err := log.Reserve(bytes, mayUseReserve); err != nil {
		return err
	}
	r.totalBytes += int64(bytes)
	if startsBatch {
		r.clockBytes = clockSlotBytes
	}
	return nil
}

// consumeClockShare records that the lane has accepted a write of SlotClock.
func (r *reservation) consumeClockShare() {
	r.totalBytes -= r.clockBytes
	r.clockBytes = 0
}
