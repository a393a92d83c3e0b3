package netio

import (
	"bytes"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"
)

// logBuffer collects log output.
type logBuffer struct{ bytes.Buffer }

// lines returns and discards the lines that were logged so far.
func (b *logBuffer) lines() []string {
	defer b.Reset()
	return slices.Collect(strings.Lines(b.String()))
}

const logLines = 10

// formatCounter counts how often it is formatted.
type formatCounter struct {
	number int
	times  *int
}

func (c formatCounter) String() string {
	*c.times++
	return fmt.Sprint(c.number)
}

func TestPeerLogLimitsLinesPerCause(t *testing.T) {
	var out logBuffer
	now := time.Duration(0)
	p := &PeerLog{maxLines: logLines, log: slog.New(slog.NewTextHandler(&out, nil)), now: func() time.Duration { return now }}
	peer := netip.MustParseAddrPort("127.0.0.1:1")
	formatted := 0
	for i := range 1000 {
		p.Warn(LogMalformedFrame, peer, "frame %v", formatCounter{i, &formatted})
	}
	if formatted != logLines {
		t.Errorf("%d lines were formatted, want %d", formatted, logLines)
	}
	if lines := out.lines(); len(lines) != logLines || !strings.Contains(lines[9], "frame 9") || !strings.Contains(lines[9], "127.0.0.1:1") {
		t.Fatalf("%d lines: %q", len(lines), lines)
	}
	p.Warn(LogAuthFailed, peer, "another cause")
	if lines := out.lines(); len(lines) != 1 {
		t.Errorf("another cause: %q", lines)
	}
	now = logInterval - 1
	p.Flush()
	p.Warn(LogMalformedFrame, peer, "a frame")
	if lines := out.lines(); len(lines) != 0 {
		t.Errorf("within the window: %q", lines)
	}
	now = logInterval
	p.Flush()
	if lines := out.lines(); len(lines) != 1 || !strings.Contains(lines[0], "lines=991") {
		t.Errorf("after it: %q", lines)
	}
	p.Flush()
	p.Warn(LogMalformedFrame, peer, "%s", strings.Repeat("x", 1000))
	if lines := out.lines(); len(lines) != 1 || len(lines[0]) > maxLogDetailBytes+200 {
		t.Errorf("in the next window: %q", lines)
	}
	// Without Flush, the number of suppressed lines precedes the next line.
	for range logLines {
		p.Warn(LogMalformedFrame, peer, "a frame")
	}
	out.lines()
	now += logInterval
	p.Warn(LogMalformedFrame, peer, "again")
	if lines := out.lines(); len(lines) != 2 || !strings.Contains(lines[0], "lines=1") || !strings.Contains(lines[1], "again") {
		t.Errorf("without flush: %q", lines)
	}
	if n := p.suppressedLines.Load(); n != 992 {
		t.Errorf("%d lines suppressed", n)
	}
}
