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
// publish that takes 100 (2 vCPUs, 2026-12-17). So after restAfter answers to callers that were alone the reader of a
// stream rests, and a caller that finds nothing on its way writes and reads the answer itself.
const (
	restAfter = 8
	// restCheck is how often the reader looks up meanwhile: for what a broker says unasked, and for the end of the
	// context of a caller that reads.
	restCheck = 20 * time.Millisecond
)

// A baton is the right to read a stream. The stream's reader has it, or a lone caller while the reader rests.
type baton struct {
	client *Client
	source stream
	guard  *sync.Mutex // of the stream, and of all that follows but alone
	isIdle func() bool // nothing is out, and nobody is about to write

	answers uint64          // count of them
	resting bool            // nothing is out, and the reader waits for resume
	lone    context.Context // of the caller that reads; nil when there is none
	late    bool            // its read has a deadline, which has passed
	resume  chan error      // capacity 1; ends a rest, with what reading has ended with

	alone int // answers in a row that came alone, each to a caller that waits; owned by who reads
}

func newBaton(c *Client, source stream, guard *sync.Mutex, isIdle func() bool) baton {
	return baton{client: c, source: source, guard: guard, isIdle: isIdle, resume: make(chan error, 1)}
}

// rest lets lone callers read. It returns when the reader has to, or why nobody can any more.
func (b *baton) rest() error {
	if b.alone < restAfter {
		return nil
	}
	b.guard.Lock()
	b.resting = b.isIdle()
	resting, answers := b.resting, b.answers
	b.guard.Unlock()
	if !resting {
		return nil
	}
	check := time.NewTicker(restCheck)
	defer check.Stop()
	for {
		select {
		case err := <-b.resume:
			return err
		case <-check.C:
		}
		b.guard.Lock()
		if b.lone != nil && cmp.Or(b.lone.Err(), b.client.calls.Err()) != nil && !b.late {
			b.late = true
			b.source.SetReadDeadline(time.Unix(1, 0))
		}
		idle := b.resting && b.answers == answers
		if idle {
			b.resting = false
		}
		answers = b.answers
		b.guard.Unlock()
		if idle {
			return nil
		}
	}
}

// borrow reports that the caller is alone with what it is about to send. Then it reads, until something is answered,
// and calls giveBack. The mutex is held.
func (b *baton) borrow(ctx context.Context) bool {
	if !b.resting {
		return false
	}
	b.resting, b.lone = false, ctx
	return true
}

// giveBack takes what reading has ended with. The reader goes on if there is more to read.
func (b *baton) giveBack(err error) {
	b.guard.Lock()
	defer b.guard.Unlock()
	if b.late {
		b.source.SetReadDeadline(time.Time{})
		if errors.Is(err, os.ErrDeadlineExceeded) {
			err = nil
		}
	}
	b.lone, b.late = nil, false
	if b.resting = err == nil && b.isIdle(); !b.resting {
		b.resume <- err
	}
}
