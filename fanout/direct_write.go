package fanout

// maxDirectWriteBytes limits the queue of a subscription whose frames the loop writes itself. It is the most that a
// TCP connection accepts without blocking.
const maxDirectWriteBytes = 64 << 10

// A DirectWriter sends frames on the loop in place of a subscription's writer, which saves a wake-up.
type DirectWriter interface {
	// TryWrite writes some of the leading frames completely, and returns their number. It must not block or keep the
	// frames. It is called only while the writer is in Wait, and may use the writer's state.
	TryWrite(frames []*Frame) (written int)
}

// writeDirectly passes the queued frames of s to its DirectWriter. It reports whether the writer can keep waiting.
func (b *wakeList) writeDirectly(s *Subscription) bool {
	if s.DirectWriter == nil || !s.isLive() || s.queuedBytes() > maxDirectWriteBytes || !s.waitMu.TryLock() {
		return false
	}
	defer s.waitMu.Unlock()
	for s.isWaiting && s.queue.depth() > 0 {
		b.frames = s.queue.appendTo(b.frames[:0])
		writtenBytes := 0
		for _, f := range b.frames[:s.DirectWriter.TryWrite(b.frames)] {
			writtenBytes += f.Size()
		}
		hasWritten := writtenBytes > 0
		for writtenBytes > 0 {
			taken := s.TakeFrames(b.frames[:0], writtenBytes)
			for _, f := range taken {
				writtenBytes -= f.Size()
			}
			ReleaseAll(taken)
		}
		clear(b.frames)
		if !hasWritten {
			break
		}
	}
	return !s.Ready()
}

// setWaiting records whether the writer is in Wait. It blocks while the loop writes for it.
func (s *Subscription) setWaiting(isWaiting bool) {
	s.waitMu.Lock()
	defer s.waitMu.Unlock()
	s.isWaiting = isWaiting
}
