package flx

import (
	"bytes"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/netio/memnet"
	"felix/netio/wire"
)

// A lockedBuffer is a buffer that is safe for concurrent use.
type lockedBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.Write(p)
}

func (b *lockedBuffer) lines() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	text := strings.TrimSuffix(b.b.String(), "\n")
	b.b.Reset()
	if text == "" {
		return nil
	}
	return strings.Split(text, "\n")
}

// logLines is the default of Limits.LogLinesPerMinute.
const logLines = 10

// A client that repeats an error adds only a few lines to the log.
func TestPeersDoNotFillTheLog(t *testing.T) { memnet.Test(t, testPeersDoNotFillTheLog) }

func testPeersDoNotFillTheLog(t *testing.T) {
	var out lockedBuffer
	f := startServer(t, fixtureOptions{
		// a frozen clock keeps everything in one interval
		now:    func() time.Duration { return 0 },
		change: func(c *testConfig) { c.Logger = slog.New(slog.NewTextHandler(&out, nil)) },
	})
	p := f.connect()
	out.lines()
	const times = 50
	for range times {
		k := p.open()
		bad := authMessage()
		bad.TenantID = strings.Repeat("x", wire.MaxNameBytes+1)
		k.send(bad)
		k.wantError(wire.CodeInvalidRequest)
		k.mustEnd()
		k = p.openAuthenticated()
		k.writeRaw(jsonFrame("{"))
		k.wantError(wire.CodeInvalidRequest)
		k.writeRaw(wire.AppendHeader(nil, wire.Header{Flags: 0x8000}))
		k.wantError(wire.CodeInvalidRequest)
		k.writeRaw([]byte("no frame at all"))
		k.mustEnd()
	}
	lines := out.lines()
	if len(lines) != 3*logLines {
		t.Errorf("%d lines, want %d", len(lines), 3*logLines)
		for _, line := range lines {
			t.Log(line)
		}
	}
	if s := f.stats(); s.SuppressedLogLines != 4*times-3*logLines {
		t.Errorf("%d lines left out", s.SuppressedLogLines)
	}
}
