package kafka

import (
	"bytes"
	"encoding/binary"
	"errors"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/connection"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/loopread"
)

// This file lets the connection's event loop serve Produce and Fetch; see "Threading" in the package documentation.

const (
	// maxLoopBytes limits a request or a response that the loop handles, and roughly its input in one pass.
	maxLoopBytes = 256 << 10
	// maxLoopRequests limits the requests of a connection in one pass.
	maxLoopRequests = 16
	// maxLendInterval is the number of requests after which the reader tries the loop again, if it never serves any.
	maxLendInterval = 64

	sizePrefixBytes = 4
)

// A loopReader serves requests on the loop while the connection's reader waits in lend.
type loopReader struct {
	conn   *conn
	stream netio.LoopReadable // nil if the system cannot read on a loop

	chunk  *flow.Chunk // holds frame; nil between requests
	frame  []byte      // the request that is arriving, with its size prefix
	filled int

	fetch      *fetchCall // waits for records; only the loop accesses it
	fetchFrame []byte
	fetching   sync.WaitGroup
	onFetched  core.Func

	hasServed                     bool // since the last lend
	mustReturn                    bool
	lendInterval, skippedRequests int
}

// lend blocks while the loop serves the connection. The reader calls it between two requests.
func (lr *loopReader) lend() {
	c := lr.conn
	lr.skippedRequests++
	if lr.stream == nil || c.Request.API == nil || !suitsLoop(c.Request.API.Key) ||
		lr.skippedRequests <= lr.lendInterval || len(c.Socket.Input.Unread) > 0 {
		return
	}
	lr.hasServed, lr.mustReturn, lr.skippedRequests = false, false, 0
	c.Socket.Input.LoopStream = lr.stream
	if lr.stream.ReadOnLoop(lr) {
		// The connection may have been interrupted during a fetch. The loop outlives its connections.
		_ = c.Socket.Loop.PostOffCore(core.Func(lr.endFetchWait))
		lr.fetching.Wait()
	}
	c.Socket.Input.LoopStream = nil
	if lr.chunk != nil {
		c.Socket.Unread(lr.frame[:lr.filled])
		lr.releaseChunk()
	}
	lr.lendInterval = min(2*lr.lendInterval+1, maxLendInterval)
	if lr.hasServed {
		lr.lendInterval = 0
	}
}

func suitsLoop(key kmsg.Key) bool { return key == kmsg.Produce || key == kmsg.Fetch }

func (lr *loopReader) releaseChunk() {
	lr.conn.Socket.Reading.Stop()
	lr.chunk.Release()
	lr.chunk, lr.frame, lr.filled = nil, nil, 0
}

var errNeedsGoroutine = errors.New("kafka: the event loop cannot serve this request")

// ReadOnce implements loopread.Reader.
func (lr *loopReader) ReadOnce(l *core.Loop) loopread.Result {
	lr.conn.Socket.Input.HasShortRead = false
	for requests, bytes := 0, 0; requests < maxLoopRequests && bytes < maxLoopBytes; requests++ {
		switch {
		case lr.fetch != nil:
			return loopread.AwaitResume
		case lr.mustReturn || lr.conn.Socket.Ctx.Err() != nil:
			return loopread.ReturnToGoroutine
		}
		err := lr.readFrame(l)
		if err == connection.ErrNoInput {
			return loopread.AwaitData
		}
		if err != nil || !lr.tryServe(l) {
			return loopread.ReturnToGoroutine // The reader starts this request again.
		}
		bytes += len(lr.frame)
		lr.releaseChunk()
	}
	return loopread.ReadAgain
}

// readFrame returns nil once lr.frame is complete.
func (lr *loopReader) readFrame(l *core.Loop) error {
	c, s := lr.conn, &lr.conn.Socket
	if lr.chunk == nil {
		if _, err := s.Reader.Peek(1); err != nil {
			return err
		}
		start, err := s.Reader.Peek(sizePrefixBytes + connection.FixedHeaderBytes)
		if err != nil {
			return errNeedsGoroutine // It enforces the deadline for an incomplete header.
		}
		size := sizePrefixBytes + int64(binary.BigEndian.Uint32(start))
		key := kmsg.Key(binary.BigEndian.Uint16(start[sizePrefixBytes:]))
		if size > maxLoopBytes || !suitsLoop(key) || c.Client.ExceedsMemory() ||
			key == kmsg.Produce && !c.apis.produce.hasTurn() {
			return errNeedsGoroutine
		}
		lr.chunk = c.server.port.ChunkPool.TryBorrow(c.Client.Shares.Requests, int(size))
		if lr.chunk == nil {
			return errNeedsGoroutine
		}
		lr.frame = lr.chunk.Buf[:size]
		s.Reading.Start(l.Now(), c.server.service.Limits().FrameTimeout, len(lr.chunk.Buf))
	}
	for lr.filled < len(lr.frame) {
		n, err := s.Reader.Read(lr.frame[lr.filled:])
		lr.filled += n
		if err != nil {
			return err
		}
	}
	return nil
}

// tryServe starts the request in lr.frame. If it returns false, the request can be executed again.
func (lr *loopReader) tryServe(l *core.Loop) bool {
	c, r := lr.conn, &lr.conn.Request
	r.Body, r.Remaining = lr.frame, len(lr.frame)-sizePrefixBytes
	defer func() { r.Body, r.Remaining = nil, 0 }()
	if r.ParseHeader() != nil || c.Client.Session.TryGrants() == nil {
		return false
	}
	if r.API.Key == kmsg.Produce {
		isServed := c.apis.produce.tryProduce(l, r, lr.chunk)
		lr.countRequest(isServed)
		return isServed
	}
	lr.fetch = c.apis.fetch.tryPrepare(r)
	if lr.fetch == nil {
		return false
	}
	lr.fetchFrame = bytes.Clone(lr.frame) // A waiting request must not hold a part of the request budget.
	lr.fetching.Add(1)
	c.Socket.HandlerStart.Store(int64(l.Now()))
	lr.fetch.shards.Collect(l, lr.fetch.minBytes(), lr.fetch.limitBytes, fetchWait(lr.fetch.message), lr.onFetched)
	return true
}

func (lr *loopReader) countRequest(isServed bool) {
	if isServed {
		lr.hasServed = true
		lr.conn.server.requestCounts[lr.conn.Request.API.Key].Add(1)
		lr.conn.server.loopRequests.Add(1)
	}
}

func (lr *loopReader) endFetchWait(l *core.Loop) {
	if lr.fetch != nil {
		lr.fetch.shards.EndWait(l)
	}
}

// finishFetch responds to the waiting fetch, or leaves its request to the reader.
func (lr *loopReader) finishFetch(l *core.Loop) {
	c := lr.conn
	isServed := lr.fetch.tryRespond()
	lr.fetch.endOnLoop(l)
	lr.countRequest(isServed)
	if !isServed {
		c.Socket.Unread(lr.fetchFrame)
		c.apis.fetch.waitedOnLoop = l.Now() - time.Duration(c.Socket.HandlerStart.Load())
		lr.mustReturn = true
	}
	c.Resources.Release()
	c.Socket.HandlerStart.Store(0)
	lr.fetch, lr.fetchFrame = nil, nil
	lr.stream.ResumeReading()
	lr.fetching.Done()
}
