package flx

import (
	"context"
	"time"

	"felix/netio/wire"
)

// This file bounds memory that grows with the product of two separately limited quantities:
// consumers times shards, pending polls times record size, and unauthenticated streams times frame
// size.

const (
	// A shard wait is a pending request for records. A consumer has one per shard, and a long poll
	// has one. Each uses less than 1 KiB. The broker admits one per budgetBytesPerShardWait bytes
	// of its memory budget, but at least minShardWaits, and a connection may have
	// maxShardWaitsPerConn. At either limit the request is rejected as overloaded.
	minShardWaits           = 1 << 16
	maxShardWaitsPerConn    = 1 << 14
	budgetBytesPerShardWait = 8 << 10

	// maxConcurrentFetches limits how many responses with claimed records are read and encoded at
	// once. Further responses wait. Record sizes are unknown before the read, so each response may
	// exceed its memory reservation by one frame.
	maxConcurrentFetches = 4

	// Auth frames larger than smallAuthBytes reserve memory from a shared budget of
	// largeAuthBudgetBytes while they are read. They wait if that budget is exhausted.
	smallAuthBytes       = 4 << 10
	largeAuthBudgetBytes = 16 << 20
)

// reserveShardWaits reserves n shard waits from the budgets of the connection and the broker. The
// caller returns them with releaseShardWaits.
func (c *conn) reserveShardWaits(n int) *rejection {
	if tryReserveConnAndBroker(c.shardWaitBudget, c.server.shardWaitBudget, int64(n)) {
		return nil
	}
	return rejectf(wire.CodeOverloaded, "too many consumers and polls are waiting for records (each counts "+
		"once per shard, limit %d per connection); close some, use another connection or raise memory_budget",
		maxShardWaitsPerConn)
}

func (c *conn) releaseShardWaits(n int) {
	c.shardWaitBudget.Release(int64(n))
	c.server.shardWaitBudget.Release(int64(n))
}

// beginRecordFetch blocks until fewer than maxConcurrentFetches responses are being built, and then reserves the
// estimated size of the response. It returns the reserved bytes. The result is 0 if ctx has ended,
// because that response is dropped immediately. The caller must call endRecordFetch.
func (s *Server) beginRecordFetch(ctx context.Context, estimateBytes int64) int64 {
	s.fetchSemaphore <- struct{}{}
	if s.responseBudget.Reserve(ctx, estimateBytes) != nil {
		return 0
	}
	return estimateBytes
}

// endRecordFetch releases the semaphore of beginRecordFetch and replaces the estimated reservation with the
// actual size of the response.
func (s *Server) endRecordFetch(reservedBytes, actualBytes int64) {
	s.responseBudget.ForceReserve(actualBytes)
	s.responseBudget.Release(reservedBytes)
	<-s.fetchSemaphore
}

// reserveAuthFrame waits for memory for the first frame of a stream. The frame then has
// Limits.FrameTimeout to arrive, because other clients may be waiting for its memory.
func (a *authenticator) reserveAuthFrame(bytes int64) (release func(), err error) {
	st := a.stream
	server := st.conn.server
	if bytes <= smallAuthBytes {
		return func() {}, nil
	}
	if err := server.authFrameBudget.Reserve(st.conn.transport.Context(), bytes); err != nil {
		return nil, err
	}
	timeout := time.AfterFunc(server.limits.Load().FrameTimeout, st.recv.CancelRead)
	return func() {
		timeout.Stop()
		server.authFrameBudget.Release(bytes)
	}, nil
}
