package flx

import (
	"context"
	"net"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// An addressOnlyTransport is a transport of which only RemoteAddr and Context may be called.
type addressOnlyTransport struct{ netio.Transport }

func (addressOnlyTransport) RemoteAddr() net.Addr { return new(net.TCPAddr) }

func (addressOnlyTransport) Context() context.Context { return context.Background() }

// A publishPath is a client stream and the components after it, on cores whose loops never run. The
// test makes the calls that a pass of the loop would make.
type publishPath struct {
	t      testing.TB
	stream *clientStream
	hosts  []*shard.Host
	ins    []*coreState
	group  *core.Group
}

func newPublishPath(t testing.TB, principal string) *publishPath {
	t.Helper()
	group, err := core.NewGroup(core.Config{Cores: 1, Now: func() time.Duration { return 0 }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(group.Close)
	slabs := fanout.NewSlabPool(fanout.SlabPoolConfig{})
	host := shard.NewHost(group.Loop(0), shard.HostConfig{Slabs: slabs, Limits: fanout.Limits{RingBytes: 1 << 20}})
	cache.Register(host)
	group.Loop(0).AddPoller(host)
	s := &Server{coreGroup: group}
	streams := catalog.New(catalog.Config{Hosts: []*shard.Host{host}, AutoCreate: true, AutoCreateShards: 48})
	s.service, err = service.New(service.Config{
		Cores: group, Catalog: streams, Sessions: anonymousSessions(), Now: time.Now,
	})
	if err != nil {
		t.Fatal(err)
	}
	s.cores = []*coreState{newCoreState(s, 0)}
	c := &conn{server: s, loop: group.Loop(0), coreState: s.cores[0]}
	d := &publishPath{t: t, stream: newClientStream(c, nil, unusedSendStream{}), hosts: []*shard.Host{host}, ins: s.cores, group: group}
	d.stream.shares = s.service.Budgets().NewShares(flow.Core{}, nil, nil)
	d.stream.supportedFrameFlags = wire.DefaultClientFlags
	credentials := service.Credentials{Tenant: "default", Token: "x", ClientName: "test"}
	d.stream.session, err = s.service.Authenticate(sessionConn{Transport: addressOnlyTransport{}}, credentials)
	if err != nil {
		t.Fatal(err)
	}
	d.stream.session.Principal = principal
	d.stream.writer.sendFailed = true // there is no client, so responses are encoded and dropped
	if _, err := streams.Streams.Ensure(t.Context(), "default", "default", "updates"); err != nil {
		t.Fatal(err)
	}
	return d
}

// pass simulates one read of the stream and the loop pass that processes it.
func (d *publishPath) pass(frames []byte) {
	c, err := d.stream.conn.server.chunkPool.Borrow(context.Background(), d.stream.shares.Requests, len(frames))
	if err != nil {
		d.t.Fatal(err)
	}
	n := copy(c.Buf, frames)
	if rest, _, err := d.stream.reader.parseFrames(c, c.Buf[:n]); err != nil || len(rest) > 0 {
		d.t.Fatal("the frames were not taken: ", err)
	}
	c.Release()
	l, r := d.group.Loop(0), d.stream.outbox.unpostedRun
	d.stream.outbox.unpostedRun = nil
	r.Run(l)
	d.hosts[0].Poll(l)
	d.ins[0].dispatcher.Poll(l)
	d.ins[0].Poll(l)
}

// publishFrames returns encoded publish frames with rotating keys and records of 256 bytes.
func publishFrames(frames, records int, acked bool) []byte {
	p := wire.Publish{Flags: wire.FlagPublishBatch | wire.FlagPublishKeyed, Tenant: []byte("default"), Namespace: []byte("default"), Stream: []byte("updates"), Count: uint32(records)}
	if acked {
		p.Flags |= wire.FlagPublishAcked
		p.AckMode = wire.AckPerBatch
	}
	for range records {
		p.Records = record.Append(p.Records, make([]byte, 256))
	}
	var b []byte
	for i := range frames {
		p.RequestID, p.Key = uint64(i), []byte{'k', byte(i)}
		b = wire.AppendPublish(b, &p)
	}
	return b
}

// TestAllocations checks that the path of a publish, from parsing to the encoded response,
// allocates nothing per frame or per record.
func TestAllocations(t *testing.T) {
	if raceEnabled {
		t.Skip("the race detector allocates")
	}
	for name, tt := range map[string]struct {
		frames, records int
		acked           bool
		publisher       string
	}{
		"acked": {64, 1, true, ""}, "acked batches": {8, 64, true, ""}, "unacked": {64, 1, false, ""}, "lone": {1, 1, true, ""},
		"with a principal": {64, 1, true, strings.Repeat("ann", 20)},
	} {
		d := newPublishPath(t, tt.publisher)
		frames := publishFrames(tt.frames, tt.records, tt.acked)
		pass := func() { d.pass(frames) }
		for range 2000 { // until rings, pools and buffers have grown
			pass()
		}
		before := d.stream.conn.server.service.Stats().Records
		// Garbage collection empties the pools of chunks and runs, so a pass occasionally
		// allocates.
		if n := testing.AllocsPerRun(2000, pass); n > 0.05 {
			t.Errorf("%s: %.2f allocations in a pass of %d frames", name, n, tt.frames)
		}
		if got, want := d.stream.conn.server.service.Stats().Records-before, uint64(2001*tt.frames*tt.records); got != want {
			t.Errorf("%s: %d records were appended, want %d", name, got, want)
		}
	}
}

// BenchmarkIntake measures publishes from the bytes of a read to the encoded responses, without
// QUIC. Each read has 32 keyed frames.
func BenchmarkIntake(b *testing.B) {
	for _, records := range []int{1, 64} {
		b.Run(map[int]string{1: "batch=1", 64: "batch=64"}[records], func(b *testing.B) {
			const frames = 32
			d := newPublishPath(b, "")
			text := publishFrames(frames, records, true)
			b.ReportAllocs()
			b.SetBytes(int64(len(text)))
			for b.Loop() {
				d.pass(text)
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*frames*records), "ns/record")
		})
	}
}

// unusedSendStream makes a stream bidirectional. Calling any of its methods panics.
type unusedSendStream struct{ netio.SendStream }
