package client

import (
	"cmp"
	"context"
	"errors"
	"os"
	"sync"
	"time"
)

// Lone callers. To wake a goroutine, the Go runtime wakes a thread as well, in case there is more work: 20 us of a lone
// publish that takes 100 (2 vCPUs, 2026-12-17). So after parkAfterResponses answers to callers that were alone the reader of a
// stream rests, and a caller that finds nothing on its way writes and reads the answer itself.
const (
	parkAfterResponses = 8
	// parkedPollInterval is how often the reader looks up meanwhile: for what a broker says unasked, and for the end of the
	// context of a caller that reads.
	parkedPollInterval = 20 * time.Millisecond
)

// A readHandoff is the right to read a stream. The stream's reader has it, or a lone caller while the reader rests.
type readHandoff struct {
	client   *Client
	source   transportStream
	streamMu *sync.Mutex // of the stream, and of all that follows but alone
	isIdle   func() bool // nothing is out, and nobody is about to write

	responses   uint64          // count of them
	parked      bool            // nothing is out, and the reader waits for resume
	callerCtx   context.Context // of the caller that reads; nil when there is none
	interrupted bool            // its read has a deadline, which has passed
	resume      chan error      // capacity 1; ends a rest, with what reading has ended with

	soloResponses int // answers in a row that came alone, each to a caller that waits; owned by who reads
}

func newReadHandoff(c *Client, source transportStream, streamMu *sync.Mutex, isIdle func() bool) readHandoff {
	return readHandoff{client: c, source: source, streamMu: streamMu, isIdle: isIdle, resume: make(chan error, 1)}
}

// parkIfIdle lets lone callers read. It returns when the reader has to, or why nobody can any more.
func (b *readHandoff) parkIfIdle() error {
	if b.soloResponses < parkAfterResponses {
		return nil
	}
	b.streamMu.Lock()
	b.parked = b.isIdle()
	parked, responses := b.parked, b.responses
	b.streamMu.Unlock()
	if !parked {
		return nil
	}
	check := time.NewTicker(parkedPollInterval)
	defer check.Stop()
	for {
		select {
		case err := <-b.resume:
			return err
		case <-check.C:
		}
		b.streamMu.Lock()
		if b.callerCtx != nil && cmp.Or(b.callerCtx.Err(), b.client.callCtx.Err()) != nil && !b.interrupted {
			b.interrupted = true
			b.source.SetReadDeadline(time.Unix(1, 0))
		}
		idle := b.parked && b.responses == responses
		if idle {
			b.parked = false
		}
		responses = b.responses
		b.streamMu.Unlock()
		if idle {
			return nil
		}
	}
}

// tryAcquireRead reports that the caller is alone with what it is about to send. Then it reads, until something is answered,
// and calls releaseRead. The mutex is held.
func (b *readHandoff) tryAcquireRead(ctx context.Context) bool {
	if !b.parked {
		return false
	}
	b.parked, b.callerCtx = false, ctx
	return true
}

// releaseRead takes what reading has ended with. The reader goes on if there is more to read.
func (b *readHandoff) releaseRead(err error) {
	b.streamMu.Lock()
	defer b.streamMu.Unlock()
	if b.interrupted {
		b.source.SetReadDeadline(time.Time{})
		if errors.Is(err, os.ErrDeadlineExceeded) {
			err = nil
		}
	}
	b.callerCtx, b.interrupted = nil, false
	if b.parked = err == nil && b.isIdle(); !b.parked {
		b.resume <- err
	}
}
