package flx

import (
	"time"

	"felix/netio"
	"felix/netio/flow"
)

// This file reserves memory for responses that consist of records.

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

// resetIfWriteStalls ends the sending side of the stream after a period of pageWriteTimeout without
// progress, until stop is called. A slow client can thus read a response of any size, unless other clients
// wait for its memory; see Server.endStalledTransfers.
func (st *clientStream) resetIfWriteStalls() (stop func()) {
	return st.onWriteStall(pageWriteTimeout, func() {
		st.conn.warn(netio.LogUnreadResponses, "a large response has made no progress for %v", pageWriteTimeout)
		st.send.CancelWrite()
	})
}

// writeChecksPerTimeout is how often a blocked write is checked within its timeout.
const writeChecksPerTimeout = 10

// onWriteStall calls onStall if the client does not receive flow.MinProgressBytes within a period of timeout, until
// stop is called.
func (st *clientStream) onWriteStall(timeout time.Duration, onStall func()) (stop func()) {
	silentChecks := 0
	return st.watchWrite(timeout/writeChecksPerTimeout, func(hasAdvanced bool) {
		silentChecks++
		if hasAdvanced {
			silentChecks = 0
		}
		if silentChecks == writeChecksPerTimeout {
			onStall()
		}
	})
}

// watchWrite calls check once per interval, on one other goroutine, until stop is called. The argument is true
// whenever the client has received another flow.MinProgressBytes. The count starts at the first check, so that a
// quick write costs no system call.
func (st *clientStream) watchWrite(interval time.Duration, check func(hasAdvanced bool)) (stop func()) {
	stopped := make(chan struct{})
	timer := time.AfterFunc(interval, func() {
		var mark flow.ProgressMark
		mark.Reset(st.send.SendProgress().DeliveredBytes)
		check(false)
		for {
			select {
			case <-time.After(interval):
				check(mark.Advance(st.send.SendProgress().DeliveredBytes))
			case <-stopped:
				return
			}
		}
	})
	return func() {
		timer.Stop()
		close(stopped)
	}
}
