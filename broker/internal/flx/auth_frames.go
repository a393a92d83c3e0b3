package flx

import (
	"io"
	"slices"
	"sync"

	"felix/core/intrusive"
	"felix/netio/flow"
)

// This file limits the memory of auth frames that have not fully arrived. Their senders have no
// tenant and thus no share. No frame waits for memory, because unauthenticated clients could keep it waiting.

const (
	// smallAuthBytes is the part of each auth frame that needs no reservation.
	smallAuthBytes = 4 << 10
	// largeAuthBudgetBytes limits the buffers of larger frames. At the limit, the streams with the
	// oldest frames are reset. A legitimate frame arrives within a few round trips, so it is reset
	// only if unauthenticated clients fill the whole budget in that time.
	largeAuthBudgetBytes = 8 << 20
)

// authFrames tracks the large auth frames that are being read. It is safe for concurrent use.
type authFrames struct {
	memory     *flow.Meter // the process's meter
	limitBytes int64

	mu        sync.Mutex
	frames    intrusive.List[authFrame] // oldest first
	heldBytes int64
}

// An authFrame is an entry of authFrames. authFrames.mu guards its fields.
type authFrame struct {
	cancelRead func()
	link       intrusive.Link[authFrame] // linked once the frame is large
	heldBytes  int64
	removed    bool
}

// read reads a frame body of up to size bytes. The result is shorter if the stream ends. The buffer
// grows as bytes arrive, so a false length in the header allocates little.
func (a *authFrames) read(st *clientStream, size int) ([]byte, error) {
	frame := &authFrame{cancelRead: st.recv.CancelRead}
	if size > smallAuthBytes {
		defer a.finish(frame)
	}
	var body []byte
	for len(body) < size {
		start := len(body)
		end := min(max(2*start, smallAuthBytes), size)
		if start > 0 {
			a.grow(frame, int64(end-start))
		}
		body = slices.Grow(body, end-start)[:end]
		n, err := io.ReadFull(st.recv, body[start:])
		if err == io.EOF || err == io.ErrUnexpectedEOF {
			return body[:start+n], nil
		}
		if err != nil {
			return nil, err
		}
	}
	return body, nil
}

// grow charges n more bytes to frame, and cancels the oldest other frames while the limit is
// exceeded.
func (a *authFrames) grow(frame *authFrame, n int64) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if frame.removed {
		return
	}
	if !frame.link.Linked() {
		a.frames.PushBack(frame, &frame.link)
	}
	frame.heldBytes += n
	a.heldBytes += n
	a.memory.Add(flow.MemoryRequests, n)
	for a.heldBytes > a.limitBytes && a.frames.Len() > 1 {
		victim := a.frames.Front()
		if victim == frame {
			victim = frame.link.Next()
		}
		a.removeLocked(victim)
		victim.cancelRead()
	}
}

func (a *authFrames) finish(frame *authFrame) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if frame.link.Linked() {
		a.removeLocked(frame)
	}
}

func (a *authFrames) removeLocked(frame *authFrame) {
	frame.removed = true
	a.frames.Remove(&frame.link)
	a.heldBytes -= frame.heldBytes
	a.memory.Add(flow.MemoryRequests, -frame.heldBytes)
}
