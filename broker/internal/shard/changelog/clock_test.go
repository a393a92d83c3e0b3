package changelog

import (
	"testing"

	"felix/broker/internal/base/clocks"
	"felix/core/golden"
)

func TestClockAnchorFormat(t *testing.T) {
	anchor := clockAnchor{1, clocks.Reading{ProcessID: 2, UptimeMicros: 3, WallMicros: 4}}
	var c deadlineClock
	c.restore(golden.Hex(t, "testdata/clock_anchor.hex", anchor.encode()))
	if c.anchor != anchor {
		t.Errorf("decoded %+v, want %+v", c.anchor, anchor)
	}
}
