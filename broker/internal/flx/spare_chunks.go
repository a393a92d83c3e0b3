package flx

import (
	"context"

	"felix/netio/flow"
)

// This file resolves a deadlock between the streams of a QUIC connection. A stream that waits for a
// chunk is not read, so its data can fill the connection's receive window. Another stream then
// cannot receive the rest of its frame, and never releases the chunk that the first stream waits for.
// The client decides which stream gets the window, so the only remedy is to read the waiting stream.

// A chunkWait describes a reader that waits for its share of the budget for requests.
type chunkWait struct {
	sizeBytes int
	interrupt context.CancelFunc
}

// awaitChunk blocks until the connection's share has a chunk, or until unblockStalledFrames allows a
// spare chunk. It fails if the connection ends.
func (fr *frameReader) awaitChunk(size int) (*flow.Chunk, error) {
	st := fr.stream
	pool, connCtx := &st.conn.server.chunkPool, st.conn.transport.Context()
	defer fr.chunkWait.Store(nil)
	for {
		ctx, interrupt := context.WithCancel(connCtx)
		fr.chunkWait.Store(&chunkWait{sizeBytes: size, interrupt: interrupt})
		c, err := pool.Borrow(ctx, st.shares.Requests, size)
		interrupt()
		if err == nil || connCtx.Err() != nil {
			return c, err
		}
		if !st.hasSpareMemory(size) {
			continue
		}
		if c := pool.TryBorrow(st.shares.SpareChunks, size); c != nil {
			return c, nil
		}
	}
}

// hasSpareMemory reports whether a spare chunk of the given size fits the connection's share of such
// chunks, and leaves a quarter of the memory budget free.
func (st *clientStream) hasSpareMemory(size int) bool {
	limit, bytes := st.conn.server.service.Tenants().MemoryLimit, int64(size)
	return st.shares.SpareChunks.Fits(bytes) && limit.FreeBytes()-bytes >= limit.BudgetBytes()/4
}

// unblockStalledFrames gives spare chunks to the waiting streams of each connection on which an
// incomplete frame holds a chunk and has made no progress since the previous call. Only
// Server.endStalledTransfers calls it.
func unblockStalledFrames(streams []*clientStream) {
	stalled := make(map[*conn]bool)
	for _, st := range streams {
		frame := &st.reader.frameTimer
		bytesRead := frame.bytesRead.Load()
		if frame.transfer.SizeBytes() > 0 && bytesRead == frame.bytesAtLastTick {
			stalled[st.conn] = true
		}
		frame.bytesAtLastTick = bytesRead
	}
	for _, st := range streams {
		if wait := st.reader.chunkWait.Load(); wait != nil && stalled[st.conn] && st.hasSpareMemory(wait.sizeBytes) {
			wait.interrupt()
		}
	}
}
