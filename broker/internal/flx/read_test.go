package flx

import (
	"bytes"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/netio/wire"
	"felix/wal"
	"felix/wal/record"
)

// createDurable creates a stream that is kept in the log.
func (f *fixture) createDurable(name string, shards uint32) *shard.Stream {
	f.t.Helper()
	for _, err := range []error{
		errorOnly(f.catalog.CreateTenant(f.t.Context(), "t1", "")),
		errorOnly(f.catalog.CreateNamespace(f.t.Context(), "t1", "default", "")),
	} {
		if err != nil {
			f.t.Fatal(err)
		}
	}
	s, _, err := f.catalog.CreateStream(f.t.Context(), model.StreamConfig{Tenant: "t1", Namespace: "default", Name: name, Shards: shards, Durable: true})
	if err != nil {
		f.t.Fatal(err)
	}
	return s
}

func errorOnly[T any](_ T, _ bool, err error) error { return err }

// request sends m on a new stream and returns the response.
func (p *peer) request(m wire.Message) wire.Message {
	p.f.t.Helper()
	k := p.openAuthenticated()
	k.send(m)
	k.s.Close()
	response := k.readMessage()
	k.mustEnd()
	return response
}

func (p *peer) wantError(request wire.Message, code wire.Code, retry wire.Retry, words ...string) {
	p.f.t.Helper()
	e, ok := p.request(request).(*wire.Error)
	if !ok || e.Code != code || e.Retry != retry {
		p.f.t.Errorf("%T: %#v, want %s, %s", request, e, code, retry)
		return
	}
	for _, word := range words {
		if !strings.Contains(e.Message, word) {
			p.f.t.Errorf("%T: %q lacks %q", request, e.Message, word)
		}
	}
}

func scopeOf(stream string) wire.Scope {
	return wire.Scope{TenantID: "t1", Namespace: "default", Stream: stream}
}

func TestStreamRead(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("updates", 2)
	p := f.connect()
	read := func(m wire.StreamRead) *wire.StreamRecords {
		t.Helper()
		m.Scope, m.RequestID = scopeOf("updates"), 7
		response, ok := p.request(&m).(*wire.StreamRecords)
		if !ok || response.RequestID != 7 {
			t.Fatalf("%+v: %#v", m, response)
		}
		return response
	}
	if a := read(wire.StreamRead{}); len(a.Records) != 0 || a.NextOffset != 0 {
		t.Errorf("an empty shard: %+v", a)
	}
	before := uint64(time.Now().UnixMicro())
	k := p.openAuthenticated()
	for i := range uint64(5) {
		k.publish(batch(i, "updates", "", fmt.Sprint("a", i), "", fmt.Sprint("c", i)))
		if a := k.readAck(); a.Failed || !a.HasOffset || uint64(a.Offset) != 3*i {
			t.Fatalf("%+v", a)
		}
	}
	for _, tt := range []struct {
		request wire.StreamRead
		from    record.Offset
		n       int
	}{
		{wire.StreamRead{}, 0, 15},
		{wire.StreamRead{From: 4}, 4, 11},
		{wire.StreamRead{From: 4, End: 6, HasEnd: true}, 4, 2},
		{wire.StreamRead{From: 4, End: 100, HasEnd: true}, 4, 11},
		{wire.StreamRead{From: 4, End: 4, HasEnd: true}, 4, 0},
		{wire.StreamRead{From: 4, HasEnd: true}, 4, 0},
		{wire.StreamRead{From: 2, MaxRecords: 3}, 2, 3},
		{wire.StreamRead{From: 3, MaxBytes: 1}, 3, 1},
		{wire.StreamRead{MaxRecords: 1 << 40, MaxBytes: 1 << 40}, 0, 15},
		{wire.StreamRead{From: 15}, 15, 0},
		{wire.StreamRead{Shard: 1}, 0, 0},
	} {
		a := read(tt.request)
		if len(a.Records) != tt.n || a.NextOffset != tt.from+record.Offset(tt.n) {
			t.Errorf("%+v: %d records, next %d", tt.request, len(a.Records), a.NextOffset)
		}
		for i, r := range a.Records {
			o := tt.from + record.Offset(i)
			want := []string{fmt.Sprint("a", o/3), "", fmt.Sprint("c", o/3)}[o%3]
			if r.Offset != o || string(r.Payload) != want || r.TimestampMicros < before || r.TimestampMicros > uint64(time.Now().UnixMicro()) {
				t.Errorf("%+v: record %d is %+v, want %q", tt.request, i, r, want)
			}
		}
	}

	cursor, ok := p.request(&wire.StreamRead{Scope: scopeOf("updates"), From: 16}).(*wire.SubscribeCursorError)
	if !ok || cursor.Reason != record.CursorInFuture || cursor.RequestedOffset != 16 || cursor.AvailableOffset != 15 {
		t.Errorf("in the future: %+v", cursor)
	}
	p.wantError(&wire.StreamRead{Scope: scopeOf("updates"), Shard: 2}, wire.CodeInvalidRequest, wire.RetryFatal, "shard 2 is out of range")
	p.wantError(&wire.StreamRead{Scope: scopeOf("none")}, wire.CodeNotFound, wire.RetryAfter, "stream not found")
	p.wantError(&wire.StreamRead{Scope: wire.Scope{TenantID: "t2", Namespace: "default", Stream: "updates"}}, wire.CodeForbidden, wire.RetryFatal)
	k.send(&wire.StreamRead{Scope: scopeOf("updates")})
	if e := k.wantError(wire.CodeInvalidRequest); !strings.Contains(e.Message, "cannot share a client stream") {
		t.Errorf("%q", e.Message)
	}
	waitFor(t, "no pages to be held", func() bool { return f.service.Budgets().Responses.Held() == 0 })
}

// TestStreamReadFitsTheFrame reads records that exceed one JSON frame together, and a record that
// exceeds it alone.
func TestStreamReadFitsTheFrame(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true, change: func(c *testConfig) { c.Limits.FrameBytes = 64 << 10; c.Limits.ReadRecords = 100 }})
	f.createDurable("updates", 1)
	p := f.connect()
	k := p.openAuthenticated()
	sizes := []int{30 << 10, 20 << 10, 10 << 10, 10 << 10, 60 << 10, 1}
	for i, size := range sizes {
		k.publish(batch(uint64(i), "updates", "", strings.Repeat("x", size)))
		if a := k.readAck(); a.Failed {
			t.Fatalf("%+v", a)
		}
	}
	from := record.Offset(0)
	for from < 4 {
		a, ok := p.request(&wire.StreamRead{Scope: scopeOf("updates"), From: from}).(*wire.StreamRecords)
		if !ok || len(a.Records) == 0 || a.NextOffset != from+record.Offset(len(a.Records)) {
			t.Fatalf("from %d: %+v", from, a)
		}
		for _, r := range a.Records {
			if len(r.Payload) != sizes[r.Offset] {
				t.Errorf("record %d has %d bytes", r.Offset, len(r.Payload))
			}
		}
		from = a.NextOffset
	}
	if from != 4 {
		t.Errorf("read to %d; record 4 needs a frame of its own", from)
	}
	if a, ok := p.request(&wire.StreamRead{Scope: scopeOf("updates"), From: 4}).(*wire.StreamRecords); !ok || len(a.Records) != 1 {
		t.Error("a published client cannot read record 4")
	}
	a := authMessage()
	a.ClientFeatures |= wire.FeatureExtendedResponses
	whole := p.open()
	whole.send(a)
	whole.readMessage()
	whole.send(&wire.StreamRead{Scope: scopeOf("updates"), From: 4})
	if a, ok := whole.readMessage().(*wire.StreamRecords); !ok || len(a.Records) != 1 || len(a.Records[0].Payload) != sizes[4] || a.NextOffset != 5 {
		t.Errorf("a client that takes larger frames got %T", a)
	}
	if a, ok := p.request(&wire.StreamRead{Scope: scopeOf("updates"), From: 5}).(*wire.StreamRecords); !ok || len(a.Records) != 1 {
		t.Errorf("%+v", a)
	}
}

func TestOffsetForTime(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("updates", 2)
	p := f.connect()
	ask := func(shard uint32, at uint64) *wire.OffsetValue {
		t.Helper()
		v, ok := p.request(&wire.OffsetForTime{Scope: scopeOf("updates"), Shard: shard, AtMicros: at, RequestID: 9}).(*wire.OffsetValue)
		if !ok || v.RequestID != 9 {
			t.Fatalf("%#v", v)
		}
		return v
	}
	k := p.openAuthenticated()
	publish := func(payloads ...string) {
		t.Helper()
		k.publish(batch(1, "updates", "", payloads...))
		if a := k.readAck(); a.Failed {
			t.Fatalf("%+v", a)
		}
	}
	if v := ask(0, 0); v.HasOffset {
		t.Errorf("an empty shard: %+v", v)
	}
	publish("a", "b")
	between := uint64(time.Now().UnixMicro()) + 1
	waitFor(t, "the clock to move", func() bool { return uint64(time.Now().UnixMicro()) > between })
	if v := ask(0, between); v.HasOffset {
		t.Errorf("after the newest: %+v", v)
	}
	publish("c")
	for at, want := range map[uint64]record.Offset{0: 0, between - 1e9: 0, between: 2} {
		if v := ask(0, at); !v.HasOffset || v.Offset != want {
			t.Errorf("at %d: %+v, want %d", at, v, want)
		}
	}
	if v := ask(0, 1<<64-1); v.HasOffset {
		t.Errorf("at the end of time: %+v", v)
	}
	if v := ask(1, 0); v.HasOffset {
		t.Errorf("the other shard: %+v", v)
	}
}

// Reads that need a log are rejected on an in-memory stream.
func TestReadsInMemory(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, 0)
	p := f.connect()
	p.wantError(&wire.StreamRead{Scope: scopeOf("updates")}, wire.CodeInvalidRequest, wire.RetryFatal, "stream_read requires a durable stream", "updates is in memory")
}

// A brokenDisk fails every write and sync once its flag is set.
type brokenDisk struct {
	wal.Backend
	broken *atomic.Bool
}

func (d brokenDisk) Write(file wal.File, bufs [][]byte, off int64, sync bool) error {
	if d.broken.Load() {
		return errDisk
	}
	return d.Backend.Write(file, bufs, off, sync)
}

func (d brokenDisk) Sync(file wal.File) error {
	if d.broken.Load() {
		return errDisk
	}
	return d.Backend.Sync(file)
}

// When the disk fails during a publish, its outcome is unknown, later publishes are rejected, and
// acknowledged records stay readable.
func TestDiskFails(t *testing.T) {
	broken := new(atomic.Bool)
	f := startServer(t, fixtureOptions{cores: 1, log: true, disk: func(b wal.Backend) wal.Backend { return brokenDisk{b, broken} }})
	f.createDurable("updates", 1)
	p := f.connect()
	k := p.openAuthenticated()
	k.publish(batch(1, "updates", "", "kept"))
	if a := k.readAck(); a.Failed {
		t.Fatalf("%+v", a)
	}
	broken.Store(true)
	k.publish(batch(2, "updates", "", "lost"))
	if a := k.readAck(); !a.Failed || a.Code != wire.CodeStorage || a.Retry != wire.RetryOutcomeUnknown {
		t.Errorf("while it broke: %+v", a)
	}
	k.publish(batch(3, "updates", "", "rejected"))
	if a := k.readAck(); !a.Failed || a.Code != wire.CodeStorage || a.Retry != wire.RetryRetry {
		t.Errorf("after it broke: %+v", a)
	}
	a, ok := p.request(&wire.StreamRead{Scope: scopeOf("updates")}).(*wire.StreamRecords)
	if !ok || len(a.Records) != 1 || string(a.Records[0].Payload) != "kept" {
		t.Errorf("%#v", a)
	}
}

// TestLogFailureEncodings encodes each kind of log failure as a binary ack and as JSON.
func TestLogFailureEncodings(t *testing.T) {
	for outcome, want := range map[model.Outcome]struct {
		code   wire.Code
		retry  wire.Retry
		millis uint64
		word   string
	}{
		model.DiskFull:       {wire.CodeOverloaded, wire.RetryAfter, 1000, "disk is full"},
		model.TooLarge:       {wire.CodeInvalidRequest, wire.RetryFatal, 0, "smaller batches"},
		model.StorageFailed:  {wire.CodeStorage, wire.RetryRetry, 0, "nothing was appended"},
		model.OutcomeUnknown: {wire.CodeStorage, wire.RetryOutcomeUnknown, 0, "next start"},
	} {
		st := &clientStream{supportedFrameFlags: wire.DefaultClientFlags, features: allFeatures}
		p := &publish{run: &publishRun{stream: st}, requestID: 3}
		p.WantsAck = true
		p.Shard = new(shard.Shard)
		p.Outcome = outcome
		frame := p.appendResponse(nil)
		h, body, _, _, err := wire.SplitFrame(frame, wire.MaxFrameBytes)
		var a wire.Ack
		if err == nil {
			err = a.Parse(h.Flags, body)
		}
		if err != nil || !a.Failed || a.Code != want.code || a.Retry != want.retry || a.RetryAfterMillis != want.millis || !strings.Contains(a.Message, want.word) {
			t.Errorf("%v: %+v, %v", outcome, a, err)
		}
		p.respondInJSON = true
		m, err := wire.ParseMessage(p.appendResponse(nil)[wire.HeaderBytes:])
		e, ok := m.(*wire.PublishError)
		if err != nil || !ok || e.Code != want.code || e.Retry != want.retry || e.RetryAfterMillis != want.millis || e.Message != a.Message {
			t.Errorf("%v: %+v, %v", outcome, m, err)
		}
		// A client without support for error codes gets only the message.
		st.features, p.respondInJSON = 0, false
		h, body, _, _, err = wire.SplitFrame(p.appendResponse(nil), wire.MaxFrameBytes)
		a = wire.Ack{}
		if err == nil {
			err = a.Parse(h.Flags, body)
		}
		if err != nil || !a.Failed || a.HasCode || a.HasDetail || a.Message == "" {
			t.Errorf("%v without codes: %+v, %v", outcome, a, err)
		}
	}
}

func TestFitPage(t *testing.T) {
	page := func(sizes ...int) (p []model.Record) {
		for _, size := range sizes {
			p = append(p, model.Record{Payload: bytes.Repeat([]byte("x"), size), Offset: 1<<64 - 1 - record.Offset(len(sizes)), AppendMicros: 1<<63 - 1})
		}
		return p
	}
	for _, tt := range []struct {
		sizes []int
		limit int
		n     int
		ok    bool
	}{
		{nil, 1 << 10, 0, true},
		{[]int{0, 0, 0}, 1 << 10, 3, true},
		{[]int{300, 300, 300}, 1 << 10, 1, true},
		{[]int{900}, 1 << 10, 0, false},
		{[]int{1, 900}, 1 << 10, 1, true},
	} {
		p := page(tt.sizes...)
		n, ok := countRecordsThatFit(p, tt.limit)
		if n != tt.n || ok != tt.ok {
			t.Errorf("%v in %d: %d, %v", tt.sizes, tt.limit, n, ok)
		}
		m := &wire.StreamRecords{NextOffset: 1<<64 - 1, RequestID: 1<<64 - 1}
		for _, r := range p[:n] {
			m.Records = append(m.Records, wire.StreamRecord{Offset: r.Offset, Payload: r.Payload, TimestampMicros: uint64(r.AppendMicros)})
		}
		if size := len(wire.AppendMessage(nil, m)) - wire.HeaderBytes; size > tt.limit {
			t.Errorf("%v: the frame has %d bytes, %d are allowed", tt.sizes, size, tt.limit)
		}
	}
}
