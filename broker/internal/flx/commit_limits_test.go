package flx

import (
	"bytes"
	"runtime"
	"slices"
	"strings"
	"testing"

	"felix/netio/wire"
)

// allocatedBytes returns how many bytes the process allocates while f runs.
func allocatedBytes(f func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

func TestCommitDoesNotMultiplyItsEntityKey(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("s", 1)
	k := f.connect().openAuthenticated()
	for _, test := range []struct {
		tenant            string
		keyBytes, changes int
		code              wire.Code
		text              string
	}{
		{"other", 256 << 10, 1000, wire.CodeForbidden, "other"},
		{"t1", 256 << 10, 1000, wire.CodeInvalidRequest, "its entity_key have 262147 bytes"},
		{"t1", 30_000, 5000, wire.CodeInvalidRequest, "counted once per change"},
		{"t1", 30_000, 100, wire.CodeInvalidRequest, "the limit is 1048576"},
		{"t1", 1, 10_001, wire.CodeInvalidRequest, "10001 changes"},
	} {
		m := &wire.Commit{
			Scope: scopeOf("s"), EntityKey: bytes.Repeat([]byte("e"), test.keyBytes), RequestID: 1,
			Changes: slices.Repeat([]wire.StateChange{{Delete: true}}, test.changes),
		}
		m.TenantID = test.tenant
		allocated := allocatedBytes(func() {
			k.send(m)
			k.mustReject(test.code, test.text)
		})
		if allocated > 64<<20 {
			t.Errorf("%+v allocated %d bytes", test, allocated)
		}
	}
}

func TestBatchThatOutgrowsAFrameIsRejected(t *testing.T) {
	const frameBytes = 64 << 10
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Limits.FrameBytes = frameBytes }})
	f.createStream("s", 1, 0)
	k := f.connect().openAuthenticated()
	// An empty record takes 3 bytes in JSON and 4 in an event frame.
	const records = frameBytes/4 + 1
	k.send(&wire.PublishBatch{
		Scope: scopeOf("s"), Count: records, Records: make([]byte, 4*records),
		RequestID: 1, HasRequestID: true, Ack: wire.AckPerBatch,
	})
	m := k.readMessage()
	if e, ok := m.(*wire.PublishError); !ok || !strings.Contains(e.Message, "max_frame_bytes") {
		t.Fatalf("got %#v, want an error about max_frame_bytes", m)
	}
}
