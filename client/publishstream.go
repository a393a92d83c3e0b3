package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/core/poison"
	"felix/netio/kafkabatch"
	"felix/netio/wire"
	"felix/wal/record"
)

const (
	// maxFrameBytes and maxFrameRecords limit how many publishes are batched into one frame. Larger
	// frames do not improve throughput on a short link, and they delay their first record.
	maxFrameBytes   = 32 << 10
	maxFrameRecords = 1024
	// maxBulkFrameBytes replaces maxFrameBytes on a long and fast link; see shardQueue.nextFrameBytes.
	maxBulkFrameBytes = maxBufferedBytes / maxFramesInFlight
	// maxPooledFrameBytes is the largest buffer capacity with which a frame returns to the pool.
	maxPooledFrameBytes = 1 << 20
	// publishOverheadBytes is charged to the stream's budget for each publish, in addition to its
	// records. It is an upper bound for the bookkeeping in a frame.
	publishOverheadBytes = 64
	// maxPublishHeaderBytes is the maximum size of a publish frame before its records, excluding the
	// names: header, request ID, ack mode, producer ID, sequence, shard, shard count, routing,
	// three name lengths and record count.
	maxPublishHeaderBytes = wire.HeaderBytes + 8 + 1 + 8 + 8 + 4 + 4 + 1 + 3*2 + 4
)

// A publishFrame is a batch of records for one shard that is sent and acknowledged as a unit. The
// shard queue's mutex guards it, except while it is in flight and belongs to its publish stream. It is
// recycled when it has completed and no stream is writing it.
//
//	buf   [ unused | head | records ]
//
// The head is encoded again each time the frame is sent.
type publishFrame struct {
	queue      *shardQueue
	guarantee  deliveryGuarantee
	codec      kafkabatch.Codec
	shardCount uint32 // shard count that was used to route the records
	routing    record.Routing
	// hasAttributes is set if every record is encoded with a key and headers. A record that has
	// neither can join such a frame at a cost of one byte.
	hasAttributes bool
	hasKeyed      bool // a publish with a key was added
	hasKeyless    bool // a publish without a key was added
	recordCount   uint32
	lastIDHash    uint32          // of the last record, or 0 if it has no message ID; see hashID
	publishes     []framedPublish // in record order; empty for NoAck frames
	buf           []byte
	maxBytes      int   // further publishes may join up to this size of the records
	recordsPos    int   // index in buf of the first record
	reservedBytes int64 // bytes reserved in the stream's budget

	producerID, sequence uint64        // as last sent; 0 if unsent or not idempotent
	inFlight             bool          // written and not yet acknowledged
	sentAt               time.Duration // of the latest write, on the client clock
	// number of NoAck frames that the queue had created up to and including this frame
	precedingNoAckFrames      uint64
	isOnlyPublish             bool // the frame holds a single blocking Publish and is the queue's only frame
	retries                   retryState
	storedFramesAtLastFailure uint32 // shardQueue.storedFrames at the last failure
	lastErr                   *Error // error of the last failed attempt, or nil

	// The result, which is valid once the frame has completed.
	baseOffset Offset
	hasOffset  bool
	duplicates record.Duplicates
	err        error

	refs  atomic.Int32 // held by the queue, and by a stream that writes directly from buf
	guard poison.Guard
}

// A framedPublish describes one publish within a frame.
type framedPublish struct {
	pending                  *pendingPublish
	recordCount, recordBytes uint32 // number and encoded size of its records
	idHashes                 idHashes
	hasOwnIDs                bool // its records may form several messages
	hasKey                   bool
}

// newFrame returns an empty, pooled frame that is configured for m and has space for bytes of
// records.
func (c *Client) newFrame(q *shardQueue, m *publishInput, r *route, bytes int) *publishFrame {
	head := maxPublishHeaderBytes + len(q.target.concatenatedNames)
	maxBytes := q.nextFrameBytes(bytes)
	if maxBytes > maxFrameBytes {
		bytes = maxBytes
	}
	pool := &c.framePool
	if bytes > maxFrameBytes {
		pool = &c.largeFramePool
	}
	f, _ := pool.Get().(*publishFrame)
	if f == nil {
		f = new(publishFrame)
	}
	poison.Acquire(f, &f.guard)
	f.queue = q
	f.guarantee = m.guarantee
	f.codec = m.codec
	f.shardCount = r.shardCount
	f.routing = r.routing
	f.hasAttributes = m.hasAttributes()
	f.hasKeyed, f.hasKeyless = false, false
	f.buf = slices.Grow(f.buf[:0], head+bytes)[:head]
	f.recordsPos = head
	f.maxBytes = maxBytes
	f.refs.Store(1)
	return f
}

// release drops a reference to f. The last reference returns f to the pool.
func (f *publishFrame) release() {
	f.guard.CheckInUse()
	c := f.queue.target.client
	if f.refs.Add(-1) > 0 || cap(f.buf) > maxPooledFrameBytes {
		return
	}
	pool := &c.framePool
	if cap(f.buf) > 2*maxFrameBytes {
		pool = &c.largeFramePool
	}
	clear(f.publishes)
	poison.Fill(f.buf)
	*f = publishFrame{publishes: f.publishes[:0], buf: f.buf[:0]}
	poison.Release(f, &f.guard)
	pool.Put(f)
}

// canAppend reports whether m, whose encoded size is bytes, is compatible with the frame and fits
// into it.
func (f *publishFrame) canAppend(m *publishInput, r *route, bytes int) bool {
	if r.requiresKeys && (m.isKeyed() && f.hasKeyless || !m.isKeyed() && f.hasKeyed) {
		return false // The broker would reject the whole frame.
	}
	maxBytes := min(f.maxBytes, r.maxRecordBytes-len(m.records)) // Each record may need a byte for its attributes.
	return f.guarantee == m.guarantee && f.codec == m.codec && (f.hasAttributes || !m.hasAttributes()) &&
		f.shardCount == r.shardCount && f.routing == r.routing &&
		(m.idHashes.first == 0 || m.idHashes.first != f.lastIDHash) &&
		int(f.recordCount)+len(m.records) <= maxFrameRecords && len(f.buf)-f.recordsPos+bytes <= maxBytes
}

// addPublish copies the records of m into the frame, which takes over their budget reservation.
func (f *publishFrame) addPublish(m *publishInput, p *pendingPublish, reservedBytes int64) {
	before := len(f.buf)
	f.buf = m.appendRecords(f.buf, f.hasAttributes)
	f.lastIDHash = m.idHashes.last
	f.hasKeyed = f.hasKeyed || m.isKeyed()
	f.hasKeyless = f.hasKeyless || !m.isKeyed()
	count := uint32(len(m.records))
	if m.guarantee != noAck {
		f.publishes = append(f.publishes, framedPublish{
			pending: p, recordCount: count, recordBytes: uint32(len(f.buf) - before),
			idHashes: m.idHashes, hasKey: m.isKeyed(), hasOwnIDs: m.ownIDCount > 0,
		})
	}
	f.recordCount += count
	f.reservedBytes += reservedBytes
}

// removePublish deletes publish i and its records from the frame.
func (f *publishFrame) removePublish(i int) {
	u, pos := f.publishes[i], f.recordsPos
	for _, before := range f.publishes[:i] {
		pos += int(before.recordBytes)
	}
	f.buf = slices.Delete(f.buf, pos, pos+int(u.recordBytes))
	f.publishes = slices.Delete(f.publishes, i, i+1)
	f.recordCount -= u.recordCount
	if i > 0 && i == len(f.publishes) {
		f.lastIDHash = f.publishes[i-1].idHashes.last
	}
}

// head returns the fields that precede the records of f.
func (f *publishFrame) head(requestID uint64) wire.Publish {
	t := f.queue.target
	w := wire.Publish{
		Flags:  wire.FlagPublishBatch | wire.FlagPublishShard,
		Tenant: t.tenant, Namespace: t.namespace, Stream: t.stream, Count: f.recordCount,
		Shard: f.queue.shard, Shards: f.shardCount, Routing: f.routing, HasAttributes: f.hasAttributes,
	}
	if f.guarantee != noAck {
		w.Flags |= wire.FlagPublishAcked
		w.RequestID, w.AckMode = requestID, wire.AckPerBatch
	}
	if f.guarantee == exactlyOnce {
		w.Flags |= wire.FlagPublishIdempotent
		w.ProducerID, w.Sequence = f.producerID, f.sequence
	}
	return w
}

// encode writes the head with the given request ID and returns the encoded frame, which points into
// f.buf.
func (f *publishFrame) encode(requestID uint64) []byte {
	w := f.head(requestID)
	start := f.recordsPos - w.FrameBytes()
	wire.AppendPublish(f.buf[start:start:f.recordsPos], &w) // the records are already in place
	wire.PutHeader(f.buf[start:], wire.Header{Flags: w.Flags, Length: uint32(len(f.buf) - start - wire.HeaderBytes)})
	return f.buf[start:]
}

// complete reports the frame's result to each of its publishes, and releases its budget reservation
// and the queue's reference.
func (f *publishFrame) complete() {
	target := f.queue.target
	var index uint32
	for _, u := range f.publishes {
		target.client.completePublish(u.pending, f.ackOf(u, index), f.err)
		index += u.recordCount
	}
	target.bufferBudget.Release(f.reservedBytes)
	f.release()
}

// A publishStream is a transport stream that carries the frames of several shard queues to a
// broker. One goroutine writes frames and another reads acknowledgements. After the stream has
// ended, its publishStreamHolder replaces it.
//
//	open --beginShutdown--> shutting down --all frames acknowledged, both FINs--> ended
//	open or shutting down --error, or no progress for 30 s--> failed -----------> ended
//
// Invariant: unacknowledged frames return to their shard queues only after both goroutines have
// exited, so that the stream no longer accesses them.
type publishStream struct {
	conn              *conn
	transport         *frameStream
	maxFramesInFlight uint64 // maximum number of unacknowledged frames
	isConverted       bool   // it was a control stream, so it lacks wire.FeatureGracefulPublishClose

	mu                     sync.Mutex
	writerCond             sync.Cond       // wakes the writer; see unlockAndWake
	readyQueues            []*shardQueue   // queues with frames to write, in round-robin order
	inFlightFrames         []*publishFrame // in-flight frames, indexed by request ID modulo window
	oldestUnackedRequestID uint64          // request ID of the oldest unacknowledged frame
	nextRequestID          uint64          // request ID of the next frame
	shuttingDown           bool            // the stream accepts no more queues
	finSent                bool
	err                    *Error // not nil if the stream has failed; implies shuttingDown
	writing                bool   // the writer or an inline caller owns writeBuf
	readHandoff                   // selects the goroutine that reads

	// Until the request lastUnrepeatableID is acknowledged, some frames could not be resent to another broker. It is
	// guarded by mu.
	lastUnrepeatableID uint64
	waitTimer          waitTimer

	// done is closed when both goroutines have exited and all frames are back in their queues.
	done chan struct{}

	writeBuf    []byte // frames collected for the next write; see writing
	compressBuf []byte // the last compressed frame, at most maxWriteBytes; owned like writeBuf

	parsedResults []publishResult // results of the current read; owned by the goroutine that reads

	responsesAtLastCheck uint64         // owned by checkResponseTimeout
	progressAtLastCheck  streamProgress // owned by checkResponseTimeout
	lastProgressAt       time.Time      // when the stream was last seen idle or making progress
}

const (
	// responseTimeout is how long a stream with frames in flight may go without a response and without
	// delivering data before it fails.
	responseTimeout = 30 * time.Second
	// proxyBytesPerSecond adds time for a large frame, which a proxy may have accepted and still be forwarding.
	proxyBytesPerSecond = 64 << 10
	// maxWriteBytes limits the bytes that are collected for one write. A frame larger than
	// zeroCopyThresholdBytes is written from its own buffer, without copying.
	maxWriteBytes          = 64 << 10
	zeroCopyThresholdBytes = 24 << 10
)

var errStreamClosed = errors.New("the broker closed the publish stream")

func newPublishStream(conn *conn, io *frameStream) *publishStream {
	s := &publishStream{
		conn: conn, transport: io, maxFramesInFlight: uint64(conn.publishWindow),
		inFlightFrames: make([]*publishFrame, conn.publishWindow), oldestUnackedRequestID: 1, nextRequestID: 1,
		done: make(chan struct{}), lastProgressAt: time.Now(),
	}
	s.writerCond.L = &s.mu
	s.readHandoff = newReadHandoff(conn.client, io, &s.mu, s.isIdle)
	return s
}

// run writes and reads until the stream has ended, and then returns the unacknowledged frames to
// their shard queues.
func (s *publishStream) run() {
	var reader sync.WaitGroup
	reader.Go(s.readLoop)
	s.writeLoop()
	reader.Wait()
	s.beginShutdown()
	s.mu.Lock()
	lostResult := publishResult{err: s.err, streamLost: true}
	queues := s.readyQueues
	var inFlight []*publishFrame
	for ; s.oldestUnackedRequestID < s.nextRequestID; s.oldestUnackedRequestID++ {
		if f := s.inFlightFrames[s.oldestUnackedRequestID%s.maxFramesInFlight]; f != nil {
			inFlight = append(inFlight, f)
		}
	}
	s.mu.Unlock()
	for _, f := range inFlight {
		f.queue.handleResult(f, &lostResult)
	}
	for _, q := range queues {
		q.detachStream(s)
	}
	close(s.done)
}

// schedule appends q to the queues that the writer serves. It returns false if the stream is
// shutting down.
func (s *publishStream) schedule(q *shardQueue) bool {
	s.mu.Lock()
	defer s.unlockAndWake()
	if s.shuttingDown {
		return false
	}
	s.readyQueues = append(s.readyQueues, q)
	return true
}

// unlockAndWake releases s.mu. If the writer has work to do, it wakes the writer and unparks the
// reader.
func (s *publishStream) unlockAndWake() {
	wake := (len(s.readyQueues) > 0 || s.shuttingDown) && !s.writing
	read := wake && s.readerParked
	if read {
		s.readerParked = false
	}
	s.mu.Unlock()
	if wake {
		s.writerCond.Signal()
	}
	if read {
		s.resumeReader <- nil
	}
}

// nextQueue removes and returns the next shard queue to write from. If wait is false, it returns
// nil when no queue is ready or the window is full. Only the writer goroutine passes true; the call
// then blocks, and returns nil only when the stream is ending. After a non-nil result, the caller
// owns writeBuf until it clears s.writing or waits again.
func (s *publishStream) nextQueue(wait bool) *shardQueue {
	s.mu.Lock()
	defer s.mu.Unlock()
	if wait {
		s.writing = false
	}
	for s.err == nil || s.writing && wait {
		if !(s.writing && wait) && len(s.readyQueues) > 0 && s.nextRequestID-s.oldestUnackedRequestID < s.maxFramesInFlight {
			q := s.readyQueues[0]
			s.readyQueues = slices.Delete(s.readyQueues, 0, 1)
			s.writing = true
			return q
		}
		if !wait {
			return nil
		}
		if s.shuttingDown && len(s.readyQueues) == 0 && !s.writing {
			s.finSent = true
			return nil
		}
		s.writerCond.Wait()
		s.mu.Unlock()
		runtime.Gosched() // let runnable publishers add their records to the next write
		s.mu.Lock()
	}
	return nil
}

// writeLoop writes the frames of scheduled queues until the stream ends, and then closes the
// sending side.
func (s *publishStream) writeLoop() {
	defer s.transport.Close()
	for ok := true; ok; {
		q := s.nextQueue(true)
		if q == nil {
			return
		}
		ok = s.writeReadyFrames(q, math.MaxInt)
	}
}

// writeReadyFrames writes the frames of q and of all other ready queues, in as few writes as
// possible. It stops before a frame that would exceed maxBytes in total. It returns false if a write failed.
func (s *publishStream) writeReadyFrames(q *shardQueue, maxBytes int) (ok bool) {
	ok = true
	for ; q != nil; q = s.nextQueue(false) {
		f, more := q.nextFrame(s, maxBytes)
		if f == nil && more {
			s.putBack(q)
			break
		}
		if f == nil {
			continue
		}
		b := s.encodeFrame(f)
		maxBytes -= len(b)
		direct, needsAck := len(b) > zeroCopyThresholdBytes, f.guarantee != noAck
		if direct || len(s.writeBuf)+len(b) > maxWriteBytes {
			ok = s.write(s.writeBuf)
			s.writeBuf = s.writeBuf[:0]
		}
		if direct {
			f.refs.Add(1) // the ack may arrive before the write returns
		} else {
			s.writeBuf = append(s.writeBuf, b...)
		}
		s.recordSent(q, f, more)
		if direct {
			ok = ok && s.write(b)
			f.release()
		}
		if !needsAck { // other frames complete when they are acknowledged
			f.complete()
		}
		if !ok {
			break // the remaining queues stay in s.readyQueues, where run finds them
		}
	}
	ok = ok && s.write(s.writeBuf)
	s.writeBuf = s.writeBuf[:0]
	return ok
}

// putBack undoes the call of nextQueue that returned q.
func (s *publishStream) putBack(q *shardQueue) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.readyQueues = slices.Insert(s.readyQueues, 0, q)
}

// recordSent registers f as in flight unless it is a NoAck frame. If more is true, it schedules q
// again.
func (s *publishStream) recordSent(q *shardQueue, f *publishFrame, more bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if more {
		s.readyQueues = append(s.readyQueues, q)
	}
	if f.guarantee == atMostOnce || f.precedingNoAckFrames > 0 {
		s.lastUnrepeatableID = s.nextRequestID
	}
	if f.guarantee != noAck {
		s.inFlightFrames[s.nextRequestID%s.maxFramesInFlight] = f
		s.nextRequestID++
	}
}

// write writes b and reports whether it succeeded. After a failure the stream is shutting down rather
// than failed, because acknowledgements may still be readable. The reader then ends the stream, or
// checkResponseTimeout does if nothing arrives.
func (s *publishStream) write(b []byte) bool {
	if len(b) == 0 {
		return true
	}
	_, err := s.transport.Write(b)
	if err != nil {
		s.beginShutdown()
	}
	return err == nil
}

// beginShutdown starts a graceful shutdown: the stream accepts no more queues, writes the scheduled
// frames, and ends once they are acknowledged. It does not block; wait for s.done.
func (s *publishStream) beginShutdown() {
	s.mu.Lock()
	defer s.unlockAndWake()
	s.shuttingDown = true
}

// fail aborts the stream. Its unacknowledged frames are retried or failed with cause. Later calls
// do nothing.
func (s *publishStream) fail(cause *Error) {
	s.mu.Lock()
	if s.err != nil {
		s.mu.Unlock()
		return
	}
	s.err = cause
	s.shuttingDown = true
	s.unlockAndWake()
	s.conn.observeError(cause)
	s.transport.abort()
}

// state reports whether the stream accepts frames, and its error if it has failed.
func (s *publishStream) state() (open bool, failure *Error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.shuttingDown, s.err
}

// checkResponseTimeout fails the stream if it has made no progress for longer than
// responseTimeout. Client.maintenanceLoop calls it every few seconds.
func (s *publishStream) checkResponseTimeout(now time.Time) {
	progress := s.transport.progress()
	s.mu.Lock()
	if progress.hasAdvancedSince(s.progressAtLastCheck) {
		s.lastProgressAt = now
	}
	s.progressAtLastCheck = progress
	timeout := responseTimeout
	if oldest := s.inFlightFrames[s.oldestUnackedRequestID%s.maxFramesInFlight]; oldest != nil {
		timeout += time.Duration(oldest.reservedBytes/proxyBytesPerSecond) * time.Second
	}
	if s.oldestUnackedRequestID == s.nextRequestID && !s.shuttingDown || s.responsesAtLastCheck != s.responseCount {
		s.responsesAtLastCheck, s.lastProgressAt = s.responseCount, now
	}
	late := now.Sub(s.lastProgressAt) > timeout
	s.mu.Unlock()
	if late {
		s.fail(outcomeUnknownError("publish", "", fmt.Errorf("no response for %v", timeout)))
	}
}

// A publishResult is the outcome of sending one frame: the broker's response, or the loss of the
// stream.
type publishResult struct {
	requestID  uint64
	frame      *publishFrame
	offset     Offset
	hasOffset  bool
	duplicates record.Duplicates
	forwarded  bool
	err        *Error
	// sequenceError has a non-zero Kind if the broker rejected the producer ID or the sequence
	// number.
	sequenceError wire.RefusalReason
	streamLost    bool // the stream ended without a response
}

// readLoop processes acknowledgements, one read at a time, until the stream ends. It fails the
// stream unless the shutdown was graceful.
func (s *publishStream) readLoop() {
	var err error
	for err == nil {
		err = s.processBufferedResponses()
		if err == nil {
			err = s.parkIfIdle()
		}
		if err == nil {
			err = s.transport.fillBuffer()
		}
	}
	s.mu.Lock()
	cleanEOF := err == io.EOF && s.finSent && s.oldestUnackedRequestID == s.nextRequestID
	s.mu.Unlock()
	var rejected *Error
	switch {
	case cleanEOF:
	case errors.As(err, &rejected):
		s.fail(rejected)
	case err == io.EOF && !s.isConverted: // after a clean close, unacknowledged frames were not stored
		s.fail(unavailableError("publish", "", errStreamClosed))
	default:
		s.fail(outcomeUnknownError("publish", "", err))
	}
}

// isIdle reports whether the stream is open and has no frame in flight or about to be written. The
// caller must hold s.mu.
func (s *publishStream) isIdle() bool {
	return s.oldestUnackedRequestID == s.nextRequestID && len(s.readyQueues) == 0 && !s.writing && !s.shuttingDown
}

// tryAcquireInline gives the caller exclusive use of the stream if its reader is parked. If it
// returns true, the caller must schedule its frame and then call roundTripInline.
func (s *publishStream) tryAcquireInline(ctx context.Context) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	acquired := s.tryAcquireRead(ctx)
	s.writing = s.writing || acquired
	return acquired
}

// roundTripInline writes the ready frames on the calling goroutine, and reads until a response
// arrives or the context given to tryAcquireInline ends. A write does not end with that context, so
// large frames that other callers have added meanwhile are left to the writer goroutine.
func (s *publishStream) roundTripInline() {
	if q := s.nextQueue(false); q != nil {
		s.writeReadyFrames(q, 2*maxInlineWriteBytes) // leaves room for the frame's header
	}
	s.mu.Lock()
	s.writing = false
	responded := s.oldestUnackedRequestID == s.nextRequestID // the queue may have moved to another stream
	s.unlockAndWake()
	var err error
	for err == nil && !responded {
		err = s.transport.fillBuffer()
		if err == nil {
			err = s.processBufferedResponses()
		}
		responded = len(s.parsedResults) > 0
	}
	s.releaseRead(err)
}

// processBufferedResponses parses all complete responses in the read buffer and passes them to
// their shard queues.
func (s *publishStream) processBufferedResponses() error {
	s.parsedResults = s.parsedResults[:0]
	for {
		h, body, ok, err := s.transport.bufferedFrame()
		if ok {
			err = s.parseResponse(h.Flags, body)
		}
		if !ok || err != nil {
			return cmp.Or(s.dispatchResults(), err)
		}
	}
}

// parseResponse decodes one response frame and appends its result to s.parsedResults.
func (s *publishStream) parseResponse(flags wire.Flags, body []byte) error {
	if flags.Kind() == wire.FrameAck {
		var a wire.Ack
		if err := a.ParseWithFeatures(flags, body, s.conn.features); err != nil {
			return err
		}
		p := publishResult{requestID: a.RequestID, offset: a.Offset, hasOffset: a.HasOffset, forwarded: a.Owner != nil}
		p.duplicates = a.Duplicates
		if a.Failed {
			p.err = brokerError("publish", "", &wire.Error{
				Message: a.Message, Code: a.Code, CodeName: a.Code.String(), Retry: a.Retry, HasCode: a.HasCode,
				Reason: a.Reason, RetryAfterMillis: a.RetryAfterMillis, HasDetail: a.HasDetail,
			})
		}
		s.parsedResults = append(s.parsedResults, p)
		return nil
	}
	if flags != 0 {
		return fmt.Errorf("unexpected frame with flags %#04x on a publish stream", uint16(flags))
	}
	m, err := wire.ParseMessage(body)
	if err != nil {
		return err
	}
	switch m := m.(type) {
	case *wire.PublishRefused:
		a := publishResult{requestID: m.RequestID, sequenceError: m.Reason}
		a.err = &Error{Op: "publish", Retry: RetryAfter, Reason: m.Reason.Kind.String(), Message: m.Message}
		if m.Reason.Kind == wire.RefusalNotLeader {
			a.err.Code = wire.CodeNotLeader
			a.err.Retry = RetryRedirect
			a.sequenceError = wire.RefusalReason{}
		}
		s.parsedResults = append(s.parsedResults, a)
	case *wire.Goodbye:
		s.conn.retire() // the broker closes the stream next
	case *wire.Error:
		return errors.New(m.Message)
	default:
		return fmt.Errorf("unexpected message %q on a publish stream", m.MessageType())
	}
	return nil
}

// dispatchResults matches the parsed results to their in-flight frames and passes them to the shard
// queues. It fails if a result has an unknown request ID.
func (s *publishStream) dispatchResults() (err error) {
	if len(s.parsedResults) == 0 {
		return nil
	}
	s.mu.Lock()
	for i := range s.parsedResults {
		a := &s.parsedResults[i]
		entry := &s.inFlightFrames[a.requestID%s.maxFramesInFlight]
		if a.requestID < s.oldestUnackedRequestID || a.requestID >= s.nextRequestID || *entry == nil {
			err = fmt.Errorf("received a response for publish request %d, which is not in flight", a.requestID)
			s.parsedResults = s.parsedResults[:i]
			break
		}
		a.frame = *entry
		*entry = nil
	}
	for s.oldestUnackedRequestID < s.nextRequestID && s.inFlightFrames[s.oldestUnackedRequestID%s.maxFramesInFlight] == nil {
		s.oldestUnackedRequestID++
	}
	s.responseCount += uint64(len(s.parsedResults))
	s.unlockAndWake()
	s.sequentialResponses++
	if len(s.parsedResults) != 1 || !s.parsedResults[0].frame.isOnlyPublish {
		s.sequentialResponses = 0
	}
	for i := range s.parsedResults {
		a := &s.parsedResults[i]
		if a.forwarded {
			a.frame.queue.target.refreshRouteAfterForward()
		}
		a.frame.queue.handleResult(a.frame, a)
		a.frame = nil
	}
	return err
}
