package flx

import (
	"fmt"
	"testing"

	"felix/fanout"
	"felix/netio/wire"
	"felix/wal/record"
)

func TestSkippedOffsetsInEveryLayout(t *testing.T) {
	p := fanout.NewFrameBuilder(fanout.NewSlabPool(fanout.SlabPoolConfig{}), nil, fanout.Limits{})
	var frames []*fanout.Frame
	add := func(from, base record.Offset, sizes ...int) {
		p.AddRemoved(from, base)
		var records []byte
		for _, size := range sizes {
			records = record.Append(records, make([]byte, size))
		}
		if records != nil {
			p.Add(base, records, uint32(len(sizes)), 1, "ann", false, 0)
		}
		frames = append(frames, p.TakeFrames()...)
	}
	add(0, 5, eventWriteBytes, 1) // timestamps split this frame
	add(7, 10)
	add(10, 12)
	add(12, 12, 1)
	add(13, 20)
	add(30, 32, 1) // follows a loss
	defer fanout.ReleaseAll(frames)

	published := skipReporter{supportsCounts: true}
	extended := skipReporter{supportsCounts: true, supportsEmptyFrames: true}
	for _, tt := range []struct {
		skips skipReporter
		flags wire.Flags
		want  string // skipped offsets, base offset and count of each frame
	}{
		{skipReporter{}, 0, "0/5/2 0/12/1 0/32/1 "},
		{published, 0, "5/5/2 5/12/1 2/32/1 "},
		{published, wire.FlagEventTimestamps, "5/5/1 0/6/1 5/12/1 2/32/1 "},
		{extended, 0, "5/5/2 3/10/0 2/12/0 0/12/1 7/20/0 2/32/1 "},
		{extended, wire.FlagEventTimestamps | wire.FlagEventPublisher,
			"5/5/1 0/6/1 3/10/0 2/12/0 0/12/1 7/20/0 2/32/1 "},
	} {
		sub := &subscription{skips: tt.skips, frameLayout: wire.EventsHeadFlags | tt.flags}
		var sent []byte
		for i, f := range frames {
			switch one := frames[i : i+1]; {
			case len(sub.skips.sendable(one)) == 0:
				sub.skips.withhold(f)
			case sub.countPassthroughFrames(one) == 1:
				sent = append(sent, f.Bytes()...)
			default:
				sent = sub.encode(sent, one)
			}
		}
		got := ""
		for len(sent) > 0 {
			var e wire.Events
			h, body, rest, ok, err := wire.SplitFrame(sent, wire.MaxFrameBytes)
			if !ok || err != nil || e.Parse(h.Flags, body) != nil {
				t.Fatalf("%+v: a malformed frame follows %q", tt, got)
			}
			got += fmt.Sprintf("%d/%d/%d ", e.SkippedOffsets, e.BaseOffset, e.Count)
			sent = rest
		}
		if got != tt.want {
			t.Errorf("%+v: got %q", tt, got)
		}
	}
}
