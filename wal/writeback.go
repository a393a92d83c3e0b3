package wal

import "felix/affinity/platform"

// writebackBytes is the amount of unsynced data at which the writer starts its writeback. It is large enough for
// a device's full sequential speed, and takes only milliseconds to sync.
const writebackBytes = 2 << 20

// writeBehind counts a group of size bytes that has just been written without a sync, and starts the writeback once
// enough of them have accumulated. The kernel would otherwise leave the device idle until the next sync, during which
// the lane writes nothing. It blocks only while the device's queue is full.
func (w *writer) writeBehind(size int64) {
	w.dirtyBytes += size
	if w.dirtyBytes < writebackBytes {
		return
	}
	w.dirtyBytes = 0
	w.lane.opts.startWriteback(w.activeSegment.file, w.activeSegment.writePos)
}

// startWriteback starts to write the dirty pages among the first n bytes of f to the device. It makes nothing
// durable. Errors are ignored, because the next sync still reports a failed write.
func startWriteback(f File, n int64) {
	if fd, ok := f.Fd(); ok {
		_ = platform.StartWriteback(fd, 0, n)
	}
}
