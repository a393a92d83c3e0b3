package connection

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/service"
	"felix/core/pace"
	"felix/netio"
)

// MaxPendingResponses limits the requests of a connection whose responses have not been written. Clients
// send 5 by default. At the limit, the broker stops reading.
const MaxPendingResponses = 64

// A responseHeader holds the fields of a request that its response repeats. It stays valid after the request.
type responseHeader struct {
	correlationID int32
	hasTags       bool
}

// BeginFrame appends the size and the header of a response to an empty buffer. After appending the body,
// the caller passes the result to EndFrame.
func (h responseHeader) BeginFrame(empty []byte) []byte {
	frame := append(empty, 0, 0, 0, 0)
	frame = binary.BigEndian.AppendUint32(frame, uint32(h.correlationID))
	return AppendEmptyTags(frame, h.hasTags)
}

// EndFrame fills in the size of a response, and returns frame.
func EndFrame(frame []byte) []byte {
	binary.BigEndian.PutUint32(frame, uint32(len(frame)-4))
	return frame
}

// EncodeFrame returns the complete encoding of a response whose version is set. expectedBytes, which may be 0,
// saves the copies of a growing buffer.
func (h responseHeader) EncodeFrame(response kmsg.Response, expectedBytes int) ([]byte, error) {
	frame := response.AppendTo(h.BeginFrame(make([]byte, 0, 128+expectedBytes)))
	if frame == nil {
		return nil, fmt.Errorf("a field of a %s response is too long", kmsg.NameForKey(response.Key()))
	}
	return EndFrame(frame), nil
}

// Respond encodes and writes the response to r. The connection must have no responses pending.
func (r *Request) Respond(response kmsg.Response) error {
	response.SetVersion(r.Version)
	frame, err := r.EncodeFrame(response, r.Resources.held.frameBytes)
	if err != nil {
		return err
	}
	return r.WriteUnreserved(frame)
}

// WriteUnreserved is like Socket.WriteResponse, and charges the frame to the response budget while it blocks. That
// charge replaces the resources of the request.
func (r *Request) WriteUnreserved(frame []byte) error {
	if r.client.authenticated.Load() {
		r.client.Shares.Responses.ForceReserve(int64(cap(frame)))
		defer r.client.Shares.Responses.Release(int64(cap(frame)))
		r.Resources.Release()
	}
	return r.socket.WriteResponse(frame)
}

// A ResponseQueue writes the responses to pipelined requests in request order, whichever completes first.
type ResponseQueue struct {
	socket *Socket
	shares *service.Shares // valid once the client has authenticated
	// shrunk is signaled when the queue has become shorter. Only the reader receives from it.
	shrunk chan struct{}

	mu         sync.Mutex
	frames     [MaxPendingResponses][]byte // a ring; guarded by mu
	isComplete [MaxPendingResponses]bool   // for each element of frames; guarded by mu
	first      ResponseTicket              // the oldest pending response; guarded by mu
	next       ResponseTicket              // guarded by mu
	isWriting  bool                        // a goroutine is writing completed responses; guarded by mu
}

// A ResponseTicket is a position in a ResponseQueue.
type ResponseTicket uint64

// Reserve returns the position of the next response. It blocks while the queue is full, or until ctx ends.
// Only the reader may call it, and it must pass every ticket to Complete.
func (q *ResponseQueue) Reserve(ctx context.Context) (ResponseTicket, error) {
	if err := q.await(ctx, MaxPendingResponses-1); err != nil {
		return 0, err
	}
	return q.TakeTicket(), nil
}

// TakeTicket is like Reserve for a queue that is not full.
func (q *ResponseQueue) TakeTicket() ResponseTicket {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.next++
	return q.next - 1
}

func (q *ResponseQueue) Length() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return int(q.next - q.first)
}

// AwaitIdle blocks until all responses have been written, or until ctx ends. Only the reader may call it.
func (q *ResponseQueue) AwaitIdle(ctx context.Context) error { return q.await(ctx, 0) }

func (q *ResponseQueue) await(ctx context.Context, maxLength int) error {
	for {
		if q.Length() <= maxLength {
			return nil
		}
		select {
		case <-q.shrunk:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Complete provides the frame for a ticket, and writes all responses that no longer wait for an earlier response. The
// queue owns frame afterwards, and charges it to the response budget. A nil frame means that the request has no
// response.
// Complete is safe for concurrent use and never blocks, so an event loop may call it.
func (q *ResponseQueue) Complete(ticket ResponseTicket, frame []byte) {
	q.shares.Responses.ForceReserve(int64(cap(frame)))
	q.mu.Lock()
	q.frames[ticket%MaxPendingResponses] = frame
	q.isComplete[ticket%MaxPendingResponses] = true
	wasWriting := q.isWriting
	q.isWriting = true
	q.mu.Unlock()
	if wasWriting {
		return
	}
	if !q.writeCompleted(q.socket.Send.TryWriteAll) {
		go q.writeCompleted(q.socket.WriteResponse)
	}
}

// writeCompleted writes the oldest responses until it reaches an incomplete one. The caller has set isWriting.
// It returns false, and leaves isWriting set, if write would have to block.
func (q *ResponseQueue) writeCompleted(write func([]byte) error) bool {
	for {
		q.mu.Lock()
		oldest := q.first % MaxPendingResponses
		frame, isComplete := q.frames[oldest], q.isComplete[oldest]
		q.isWriting = isComplete
		q.mu.Unlock()
		if !isComplete {
			return true
		}
		// After any other error, the connection is closed and the remaining responses are dropped.
		if frame != nil && errors.Is(write(frame), netio.ErrWouldBlock) {
			return false
		}
		q.shares.Responses.Release(int64(cap(frame)))
		q.mu.Lock()
		q.frames[oldest], q.isComplete[oldest] = nil, false
		q.first++
		q.mu.Unlock()
		pace.Wake(q.shrunk)
	}
}

// AppendLength is the inverse of Request.ReadLength.
func AppendLength(dst []byte, length, fixedBytes int, flexible bool) []byte {
	switch {
	case flexible:
		return binary.AppendUvarint(dst, uint64(length+1))
	case fixedBytes == 2:
		return binary.BigEndian.AppendUint16(dst, uint16(length))
	}
	return binary.BigEndian.AppendUint32(dst, uint32(length))
}

// AppendEmptyTags appends an empty list of tagged fields, which only flexible versions have.
func AppendEmptyTags(dst []byte, flexible bool) []byte {
	if flexible {
		return append(dst, 0)
	}
	return dst
}

func AppendNullableString(dst []byte, s *string, flexible bool) []byte {
	if s == nil {
		return AppendLength(dst, -1, 2, flexible)
	}
	dst = AppendLength(dst, len(*s), 2, flexible)
	return append(dst, *s...)
}
