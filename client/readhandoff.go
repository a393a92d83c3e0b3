package client

import (
	"cmp"
	"context"
	"errors"
	"os"
	"sync"
	"time"
)

// This file implements a fast path for sequential callers. When the Go runtime wakes a goroutine,
// it also wakes a thread in case there is more work. That costs 20 us of the 100 us that a
// sequential publish takes (2 vCPUs, 2026-12-17). Therefore the reader goroutine of a stream parks
// when requests arrive one at a time, and a caller that finds the stream idle writes its request
// and reads the response itself.
const (
	// responsesBeforeParking is the number of consecutive responses to sequential callers after which
	// the reader parks.
	responsesBeforeParking = 8
	// parkedPollInterval is how often a parked reader wakes up. It resumes reading if the stream is
	// unused, to receive unsolicited messages, and it interrupts a reading caller whose context has
	// ended.
	parkedPollInterval = 20 * time.Millisecond
)

// A readHandoff controls which goroutine reads a stream: normally the stream's reader goroutine, or
// a single caller while the reader is parked.
type readHandoff struct {
	client   *Client
	stream   transportStream
	streamMu *sync.Mutex // the stream's mutex; guards the fields of the next block
	isIdle   func() bool // reports that nothing is in flight or about to be written

	responseCount uint64          // number of responses received
	readerParked  bool            // the reader is parked and no caller is reading
	callerCtx     context.Context // context of the caller that is reading; nil if none
	interrupted   bool            // the caller's read was interrupted with a past deadline
	resumeReader  chan error      // capacity 1; unparks the reader, with the caller's read error

	sequentialResponses int // consecutive responses to sequential callers; owned by the current reader
}

func newReadHandoff(c *Client, stream transportStream, streamMu *sync.Mutex, isIdle func() bool) readHandoff {
	return readHandoff{client: c, stream: stream, streamMu: streamMu, isIdle: isIdle, resumeReader: make(chan error, 1)}
}

// parkIfIdle parks the reader goroutine if the stream is idle and its recent callers were
// sequential. It returns nil when the reader must read again, or the error with which a caller's
// read failed.
func (b *readHandoff) parkIfIdle() error {
	if b.sequentialResponses < responsesBeforeParking {
		return nil
	}
	b.streamMu.Lock()
	b.readerParked = b.isIdle()
	parked, responses := b.readerParked, b.responseCount
	b.streamMu.Unlock()
	if !parked {
		return nil
	}
	check := time.NewTicker(parkedPollInterval)
	defer check.Stop()
	for {
		select {
		case err := <-b.resumeReader:
			return err
		case <-check.C:
		}
		b.streamMu.Lock()
		if b.callerCtx != nil && cmp.Or(b.callerCtx.Err(), b.client.callCtx.Err()) != nil && !b.interrupted {
			b.interrupted = true
			b.stream.SetReadDeadline(time.Unix(1, 0))
		}
		idle := b.readerParked && b.responseCount == responses
		if idle {
			b.readerParked = false
		}
		responses = b.responseCount
		b.streamMu.Unlock()
		if idle {
			return nil
		}
	}
}

// tryAcquireRead gives the caller the right to read if the reader is parked. If it returns true,
// the caller must read until a response arrives and then call releaseRead. The caller must hold
// streamMu.
func (b *readHandoff) tryAcquireRead(ctx context.Context) bool {
	if !b.readerParked {
		return false
	}
	b.readerParked = false
	b.callerCtx = ctx
	return true
}

// releaseRead gives up the right to read. err is the result of the caller's read. The reader
// goroutine stays parked if the stream is idle and has not failed.
func (b *readHandoff) releaseRead(err error) {
	b.streamMu.Lock()
	defer b.streamMu.Unlock()
	if b.interrupted {
		b.stream.SetReadDeadline(time.Time{})
		if errors.Is(err, os.ErrDeadlineExceeded) {
			err = nil
		}
	}
	b.callerCtx = nil
	b.interrupted = false
	b.readerParked = err == nil && b.isIdle()
	if !b.readerParked {
		b.resumeReader <- err
	}
}
