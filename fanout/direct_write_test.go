package fanout

import (
	"runtime"
	"testing"

	"felix/wal/record"
)

// An orderedWriter checks the order of the frames from the loop and from the writer. It has no lock of its own.
type orderedWriter struct {
	t                  *testing.T
	next               record.Offset
	calls, directCount int
}

func (w *orderedWriter) write(frames []*Frame) {
	for _, f := range frames {
		if f.BaseOffset != w.next {
			w.t.Errorf("got a frame at offset %d, want %d", f.BaseOffset, w.next)
		}
		w.next = f.End()
	}
}

func (w *orderedWriter) TryWrite(frames []*Frame) int {
	w.calls++
	if w.calls%3 == 0 {
		return 0
	}
	w.directCount++
	w.write(frames[:1])
	return 1
}

func TestLoopAndWriterSendEachFrameOnceAndInOrder(t *testing.T) {
	const frames = 3000
	g := newTestLog(t, Limits{})
	w := &orderedWriter{t: t}
	s := g.subscribe(&Subscription{QueueFrames: MaxQueueFrames, DirectWriter: w}, latest)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for ended := false; !ended && s.Wait(t.Context()) == nil; _, ended = s.Finished() {
			taken := s.TakeFrames(nil, 1<<20)
			w.write(taken)
			ReleaseAll(taken)
		}
	}()
	for i := range frames {
		for i%10 == 0 && !s.writerParked.Load() {
			runtime.Gosched()
		}
		g.publish(1, 1)
	}
	g.topic.EndAll(g.l, Deleted)
	<-done
	check(t, "end", w.next, frames)
	check(t, "taken records", s.Stats().TakenRecords, frames)
	check(t, "the loop has written frames", w.directCount > 0, true)
	g.close()
}
