package flx

import (
	"context"
	"time"

	"felix/netio/wire"
)

// This file limits products of quantities that have limits of their own: consumers times shards,
// pending polls times the size of their records, and unauthenticated streams times their frames.

const (
	// A shard wait is a pending request for records. A consumer has one per shard, and a long poll
	// has one. Each uses less than 1 KiB. The broker admits one per budgetBytesPerShardWait bytes
	// of its memory budget, but at least minShardWaits, and a connection may have
	// maxShardWaitsPerConn. At either limit the request is rejected as overloaded.
	minShardWaits           = 1 << 16
	maxShardWaitsPerConn    = 1 << 14
	budgetBytesPerShardWait = 8 << 10

	// maxFetches limits the responses with claimed records that are read and encoded at a time. The
	// size of a record is not known before it is read, so each may exceed its reservation by a frame.
	// Further responses wait.
	maxFetches = 4

	// Auth frames above smallAuthBytes share largeAuthBudgetBytes while they arrive, and wait at the limit.
	smallAuthBytes       = 4 << 10
	largeAuthBudgetBytes = 16 << 20
)

// reserveShardWaits reserves n shard waits from the budgets of the connection and the broker. The
// caller returns them with releaseShardWaits.
func (c *conn) reserveShardWaits(n int) *rejection {
	if tryReserveBoth(c.shardWaits, c.server.shardWaits, int64(n)) {
		return nil
	}
	return rejectf(wire.CodeOverloaded, "too many consumers and polls are waiting for records (each counts "+
		"once per shard, limit %d per connection); close some, use another connection or raise memory_budget",
		maxShardWaitsPerConn)
}

func (c *conn) releaseShardWaits(n int) {
	c.shardWaits.Release(int64(n))
	c.server.shardWaits.Release(int64(n))
}

// beginFetch blocks until fewer than maxFetches responses are being built, and then reserves the
// estimated size of the response. It returns the reserved bytes. The result is 0 if ctx has ended,
// because that response is dropped immediately. The caller must call endFetch.
func (s *Server) beginFetch(ctx context.Context, estimateBytes int64) int64 {
	s.fetches <- struct{}{}
	if s.pageBytes.Reserve(ctx, estimateBytes) != nil {
		return 0
	}
	return estimateBytes
}

// endFetch releases the semaphore of beginFetch and replaces the estimated reservation with the
// actual size of the response.
func (s *Server) endFetch(reservedBytes, actualBytes int64) {
	s.pageBytes.ForceReserve(actualBytes)
	s.pageBytes.Release(reservedBytes)
	<-s.fetches
}

// reserveAuthFrame waits for memory for the first frame of a stream. The frame then has
// Limits.FrameTimeout to arrive, because other clients may be waiting for its memory.
func (a *authenticator) reserveAuthFrame(bytes int64) (release func(), err error) {
	st := a.stream
	server := st.conn.server
	if bytes <= smallAuthBytes {
		return func() {}, nil
	}
	if err := server.authFrameBytes.Reserve(st.conn.transport.Context(), bytes); err != nil {
		return nil, err
	}
	timeout := time.AfterFunc(server.limits.Load().FrameTimeout, st.recv.CancelRead)
	return func() {
		timeout.Stop()
		server.authFrameBytes.Release(bytes)
	}, nil
}
