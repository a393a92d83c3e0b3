package netio

import (
	"testing"
	"time"

	"felix/netio/flow"
)

// A modelSocket is a resizableSocket whose statistics a test sets.
type modelSocket struct {
	roundTrip             time.Duration
	readBytes, writeBytes int
	ackedBytes            int64
}

func (s *modelSocket) SetBuffers(read, write int) error {
	s.readBytes, s.writeBytes = read, write
	return nil
}

func (s *modelSocket) PathStats() (time.Duration, int64, int64) { return s.roundTrip, 0, s.ackedBytes }

func TestSocketBuffersFollowThePath(t *testing.T) {
	const long = 30 * time.Millisecond
	for name, c := range map[string]struct {
		roundTrip                     time.Duration
		pathBytes, budgetMiB, wantMiB int
	}{
		"short":        {time.Millisecond, 4 << 20, 4096, 1},
		"thin":         {long, 200 << 10, 4096, 1},
		"long":         {long, 3 << 20, 4096, 9},
		"unlimited":    {long, 1 << 30, 4096, 16},
		"small budget": {long, 1 << 30, 256, 3},
	} {
		process := flow.NewMeter(0)
		limit := flow.NewMemoryLimit(process, int64(c.budgetMiB)<<20, func() bool { return false })
		var memory connMemory
		memory.init(NewMemory(MemoryConfig{Process: process, Limit: limit}))
		limits := &Limits{InitialConnWindowBytes: 32 << 10, MaxConnWindowBytes: 64 << 20}
		memory.meterFor(flow.Core{Count: 1}, process.NewChild(), 0)
		socket := &modelSocket{roundTrip: c.roundTrip, writeBytes: limits.InitialConnWindowBytes}
		var buffers socketBuffers
		for i := range time.Duration(12) {
			sent := min(socket.writeBytes, c.pathBytes)
			socket.ackedBytes += int64(sent)
			if buffers.countTraffic(sent) {
				buffers.grow(socket, &memory, limits, i*c.roundTrip)
			}
		}
		charged := int(memory.windowBytes) + 2*limits.InitialConnWindowBytes
		if socket.writeBytes != c.wantMiB<<20 || socket.readBytes != 1<<20 || charged != (c.wantMiB+1)<<20 {
			t.Errorf("%s: got %+v and a charge of %d bytes, want a send buffer of %d MiB",
				name, socket, charged, c.wantMiB)
		}
	}
}
