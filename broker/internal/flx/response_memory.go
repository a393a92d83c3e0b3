package flx

import (
	"time"

	"felix/broker/internal/queue"
	"felix/netio"
)

// This file reserves memory for responses that consist of records.

// fetchClaimedRecords returns the records that a poll has claimed, like
// queue.Poll.RecordsOffCore. It blocks until it has reserved the bytes that memoryFor
// returns for them, and the caller must release those bytes. If the stream ends first, it returns
// the records to their group, and its result is empty.
func (st *clientStream) fetchClaimedRecords(
	poll *queue.Poll, maxBytes, recordBytes int, memoryFor func([]queue.Record) int64,
) (records []queue.Record, reservedBytes int64, readErr error) {
	read := func() int64 {
		records, readErr = poll.RecordsOffCore(nil, maxBytes, recordBytes)
		poll.KeepClaims(records)
		return memoryFor(records)
	}
	var err error
	if poll.NeedsDiskRead {
		discard := func() { records = nil }
		reservedBytes, err = st.shares.ReadWithinBudget(st.send.Context(), st.shares.GroupReads, read, discard)
	} else { // the records refer to the shard's memory
		reservedBytes = read()
		err = st.shares.Responses.Reserve(st.send.Context(), reservedBytes)
	}
	if err != nil {
		poll.ReturnClaimsOffCore()
		poll.KeepClaims(nil)
		return nil, 0, nil
	}
	return records, reservedBytes, readErr
}

// resizeReservation replaces a reservation in the response budget with the actual size of the
// response, and returns that size.
func (st *clientStream) resizeReservation(reservedBytes int64, actualBytes int) int64 {
	if extra := int64(actualBytes) - reservedBytes; extra > 0 {
		st.shares.Responses.ForceReserve(extra)
	} else {
		st.shares.Responses.Release(-extra)
	}
	return int64(actualBytes)
}

// resetIfWriteStalls ends the sending side of the stream after a period of pageWriteTimeout in which nothing
// was written, until stop is called. A slow client can thus read a response of any size, unless other clients
// wait for its memory; see Server.endStalledTransfers.
func (st *clientStream) resetIfWriteStalls() (stop func()) {
	stopped := make(chan struct{})
	written := st.send.WrittenBytes()
	timer := time.AfterFunc(pageWriteTimeout, func() {
		for st.send.WrittenBytes() > written {
			written = st.send.WrittenBytes()
			select {
			case <-time.After(pageWriteTimeout):
			case <-stopped:
				return
			}
		}
		st.conn.warn(netio.LogUnreadResponses, "a large response has made no progress for %v", pageWriteTimeout)
		st.send.CancelWrite()
	})
	return func() {
		timer.Stop()
		close(stopped)
	}
}
