package peer

import (
	"bytes"
	"sync/atomic"
	"testing"
	"time"

	"felix/core"
	"felix/replicate"
)

// A loopHost accepts frames on a loop, unless their size is odd.
type loopHost struct {
	*testHost
	loop       *core.Loop
	loopFrames atomic.Int64
}

func (h *loopHost) LoopHost() LoopHost        { return h }
func (h *loopHost) LoopFor([]byte) *core.Loop { return h.loop }

func (h *loopHost) ReceiveOnLoop(_ *core.Loop, _ replicate.NodeID, frame []byte) bool {
	if len(frame)%2 == 1 {
		return false
	}
	h.loopFrames.Add(1)
	offer(h.frames, frame)
	return true
}

func TestFramesKeepTheirOrderBetweenLoopAndGoroutine(t *testing.T) {
	start := time.Now()
	group := must(core.NewGroup(core.Config{
		Cores: 1, WatchesDescriptors: true, CheckLoopOwnership: true,
		Now: func() time.Duration { return time.Since(start) },
	}))
	group.Start()
	t.Cleanup(group.Close)
	ca := newCA("test")
	a, b := newHost(t, 1, ca, nil), &loopHost{testHost: newHost(t, 2, ca, nil), loop: group.Loop(0)}
	if err := b.SetHost(b, ca); err != nil {
		t.Fatal(err)
	}
	a.connectTo(b.testHost)
	sizes := []int{2, 2, 3, 20_000, maxLoopReadBytes + 2, maxLoopFrameBytes, maxLoopFrameBytes + 2, 4, 70_001, 6}
	for i, size := range sizes {
		a.Send(2, replicate.ChannelBulk, bytes.Repeat([]byte{byte(i)}, size))
	}
	a.Flush()
	for i, size := range sizes {
		if got := receive(t, b.frames); !bytes.Equal(got, bytes.Repeat([]byte{byte(i)}, size)) {
			t.Errorf("frame %d differs: %d bytes, want %d", i, len(got), size)
		}
	}
	if got := b.loopFrames.Load(); got != 6 {
		t.Errorf("the loop has received %d frames, want all except the first, the odd ones and the largest", got)
	}
}
