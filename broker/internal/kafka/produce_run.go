package kafka

import (
	"context"
	"encoding/binary"
	"math"
	"slices"
	"sync"
	"unsafe"

	"felix/broker/internal/base/model"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/service"
	"felix/core"
	"felix/core/pace"
	"felix/core/poison"
	"felix/netio/flow"
)

// This file submits converted batches to their shards and encodes the responses, on the connection's loop.

const (
	// A run ends at maxRunBatches batches, so that one connection cannot monopolize the loop, and at
	// maxRunTemplateBytes of topic names.
	maxRunBatches       = 256
	maxRunTemplateBytes = 16 << 10
	// maxProduceRuns is the number of unfinished runs at which a connection stops reading a large request.
	maxProduceRuns = 1024
	// maxBytesWithMessages is the size of a response beyond which further errors have a code but no message.
	maxBytesWithMessages = 64 << 10
	// partitionResponseBytes is the largest size of the response for a partition, without its text.
	partitionResponseBytes = 36
)

// awaitRunCount blocks until at most limit runs are unfinished, or until ctx ends. Only the reader may call it.
func (a *produceAPI) awaitRunCount(ctx context.Context, limit int) error {
	for int(a.runCount.Load()) > limit {
		select {
		case <-a.runFinished:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// A produceFormat holds the fields of a Produce request that determine its response.
type produceFormat struct {
	ticket        connection.ResponseTicket
	version, acks int16
	flexible      bool
	wantsResponse bool // false for acks=0, and for a request that could not be read
}

// A produceBatch is the batch for one partition of a Produce request.
type produceBatch struct {
	service.Publish

	run            *produceRun
	partition      topicPartition
	templateOffset int           // the position in produceRun.template at which its response belongs
	rejection      *produceError // set if the batch was not submitted or has timed out
}

// A produceRun is a series of batches of one request that are posted to the connection's loop together. The
// reader fills it in, and the loop owns it after submit. It is recycled together with its batches when its part of
// the response is encoded and the service has completed every batch.
type produceRun struct {
	api     *produceAPI
	format  produceFormat
	batches []produceBatch
	// template is the run's part of the response frame, without the responses for the partitions.
	template    []byte
	endsRequest bool

	chunk         *flow.Chunk // holds the converted records; may be nil
	input         *flow.Chunk // the part of the request that holds compressed batches; may be nil
	free          []byte      // the unused end of chunk
	reservedBytes int64       // reserved from the request budget in addition to the chunk's own reservation
	endOverdraft  func()      // releases Server.conversionOverdraft; nil unless the run holds it

	compressedBytes int64 // reserved from the request budget by Session.Compress

	publishes      service.Batch
	pendingBatches int // batches that have no result yet
	refs           int // batches that the service has not completed, plus one until the run is encoded
	next           *produceRun
	guard          poison.Guard
}

var produceRuns = sync.Pool{New: func() any { return new(produceRun) }}

func newProduceRun(a *produceAPI) *produceRun {
	r := produceRuns.Get().(*produceRun)
	poison.Acquire(r, &r.guard)
	r.api = a
	return r
}

func (r *produceRun) isFull() bool {
	return len(r.batches) >= maxRunBatches || len(r.template) >= maxRunTemplateBytes
}

// submit posts the run to the connection's loop, or runs it if l, the caller's loop, is not nil. The caller must not
// access it afterwards.
func (r *produceRun) submit(l *core.Loop, format produceFormat) {
	a := r.api
	r.format = format
	r.reservedBytes += int64(len(r.batches)*int(unsafe.Sizeof(produceBatch{})) + len(r.template))
	a.client.Shares.Requests.ForceReserve(r.reservedBytes)
	inFlight := a.runCount.Add(1)
	if l != nil {
		r.Run(l)
		return
	}
	post := a.socket.Loop.PostOffCore
	if inFlight == 1 && r.endsRequest {
		post = a.socket.Loop.RunOffCore // saves a wake-up for a client that waits for each response
	}
	if err := post(r); err != nil { // the broker has stopped
		a.socket.Close()
		r.release()
	}
}

// Run implements core.Task. It submits the batches to their shards in order.
func (r *produceRun) Run(l *core.Loop) {
	a := r.api
	if a.oldestRun == nil {
		a.oldestRun = r
	} else {
		a.newestRun.next = r
	}
	a.newestRun = r
	a.failures.submittedRuns++
	r.refs = 1
	r.pendingBatches = 1 // keeps the run from being encoded during this call
	r.publishes.Begin(l, a.service.Dispatcher(l.ID()), a.client.Session)
	for i := range r.batches {
		b := &r.batches[i]
		a.failures.onSubmit(b)
		if b.rejection != nil {
			r.publishes.CountRejected(r.format.acks != 0)
			continue
		}
		b.run = r
		r.refs++
		r.pendingBatches++
		r.publishes.Add(l, &b.Publish, b)
	}
	r.publishes.End(l)
	r.onBatchDone()
}

// OnComplete implements service.Handler.
func (b *produceBatch) OnComplete(*core.Loop) {
	run := b.run
	if !b.TimedOut() {
		run.onBatchDone()
	}
	run.unref()
}

// OnTimeout implements service.Handler. The shard keeps the batch, so the run outlives its response.
func (b *produceBatch) OnTimeout(_ *core.Loop, err error) {
	b.rejection = &produceError{codes.Of(err), err}
	b.run.onBatchDone()
}

// onBatchDone counts one result, and encodes the oldest runs of the connection that now have all their results.
func (r *produceRun) onBatchDone() {
	r.pendingBatches--
	a := r.api
	for due := a.oldestRun; due != nil && due.pendingBatches == 0; due = a.oldestRun {
		a.oldestRun = due.next
		due.encode()
		a.failures.finishedRuns++
		due.unref()
	}
}

func (r *produceRun) unref() {
	r.guard.CheckInUse()
	r.refs--
	if r.refs == 0 {
		r.release()
	}
}

// release frees the run's memory and recycles it.
func (r *produceRun) release() {
	r.guard.CheckInUse()
	a := r.api
	if r.endOverdraft != nil {
		a.client.Memory.Add(flow.MemoryRequests, -int64(len(r.chunk.Buf)))
	}
	if r.chunk != nil {
		r.chunk.Release()
	}
	if r.input != nil {
		r.input.Release()
	}
	a.client.Shares.Requests.Release(r.reservedBytes + r.compressedBytes)
	if r.endOverdraft != nil {
		r.endOverdraft()
	}
	clear(r.batches)
	poison.Fill(r.template)
	*r = produceRun{batches: r.batches[:0], template: r.template[:0]}
	poison.Release(r, &r.guard)
	produceRuns.Put(r)
	a.runCount.Add(-1)
	pace.Wake(a.runFinished)
}

// encode adds the run's part to the response, and queues the response for writing if it is complete.
func (r *produceRun) encode() {
	a := r.api
	frame := slices.Grow(a.frame, len(r.template)+len(r.batches)*partitionResponseBytes)
	copied := 0
	for i := range r.batches {
		b := &r.batches[i]
		failure := a.failures.onResult(b, b.result())
		if failure != nil && failure != errStoredEarlier && r.format.acks == 0 {
			a.socket.Close() // the only way to make this client refresh its metadata
		}
		frame = append(frame, r.template[copied:b.templateOffset]...)
		copied = b.templateOffset
		frame = r.format.appendPartition(frame, b, failure)
		// After a timeout, the shard still owns b.Shard.
		if failure != nil && !b.TimedOut() && r.format.version >= produceVersionLeaderHints {
			hint := a.hints.Add(a.topology, b.Shard, failure.code, metadata.NoLeaderEpoch)
			frame = hint.AppendTags(frame, metadata.ProduceTagCurrentLeader)
		} else {
			frame = connection.AppendEmptyTags(frame, r.format.flexible)
		}
	}
	a.frame = append(frame, r.template[copied:]...)
	if r.endsRequest {
		frame = connection.EndFrame(a.hints.AppendEndpoints(a.frame, r.format.flexible))
		a.frame, a.hints = nil, metadata.LeaderHints{}
		if !r.format.wantsResponse {
			frame = nil
		}
		a.responses.Complete(r.format.ticket, frame)
	}
	if delta := int64(cap(a.frame)) - a.chargedFrameBytes; delta != 0 {
		a.chargedFrameBytes += delta
		a.client.Memory.Add(flow.MemoryConnections, delta)
	}
}

// result returns the error of a batch that has its result, or nil if its records are at b.BaseOffset.
func (b *produceBatch) result() *produceError {
	if b.rejection != nil {
		return b.rejection // after a timeout, the shard still owns the other fields
	}
	if b.Err != nil {
		return &produceError{codes.Of(b.Err), b.Err}
	}
	switch b.Outcome {
	case model.Appended, model.Duplicate:
		return nil
	case model.SequenceExpired:
		return errStoredEarlier
	case model.SequenceGap:
		return errSequenceGap
	case model.UnknownProducer:
		return errUnknownProducer
	case model.StaleEpoch:
		return errStaleEpoch
	case model.NotInTransaction:
		return errJoinLost
	case model.DiskFull:
		return &produceError{codes.KafkaStorageError, service.AppendError(&b.Append)}
	case model.TooLarge:
		return &produceError{codes.MessageTooLarge, service.AppendError(&b.Append)}
	}
	err := service.AppendError(&b.Append)
	return &produceError{codes.Of(err), err}
}

// appendPartition appends the response for b, whose error is failure, without its tagged fields.
func (f produceFormat) appendPartition(dst []byte, b *produceBatch, failure *produceError) []byte {
	const none = math.MaxUint64 // -1
	code, baseOffset, startOffset := codes.None, uint64(none), uint64(none)
	appendMillis := uint64(none)
	var message *string
	if failure == nil {
		baseOffset, startOffset = uint64(b.BaseOffset), uint64(b.StartOffset)
		if b.LogAppendMillis != 0 {
			appendMillis = uint64(b.LogAppendMillis)
		}
	} else {
		code = failure.code
		if len(dst) < maxBytesWithMessages {
			message = codes.Message(failure.err)
		}
	}
	be := binary.BigEndian
	dst = be.AppendUint32(dst, uint32(b.partition.index))
	dst = be.AppendUint16(dst, uint16(code))
	dst = be.AppendUint64(dst, baseOffset)
	if f.version >= produceVersionAppendTime {
		dst = be.AppendUint64(dst, appendMillis)
	}
	if f.version >= produceVersionStartOffset {
		dst = be.AppendUint64(dst, startOffset)
	}
	if f.version >= produceVersionErrorMessage {
		dst = connection.AppendLength(dst, 0, 4, f.flexible) // errors of single records
		dst = connection.AppendNullableString(dst, message, f.flexible)
	}
	return dst
}
