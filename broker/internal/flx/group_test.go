package flx

import (
	"bytes"
	"fmt"
	"io"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// A groupPeer sends requests for group g on shard 0 of the stream updates, each on a new client
// stream.
type groupPeer struct{ *peer }

func groupScope() wire.GroupScope { return wire.GroupScope{Scope: scopeOf("updates"), Group: "g"} }

func (p groupPeer) poll(m wire.GroupPoll) string {
	p.f.t.Helper()
	m.GroupScope, m.RequestID = groupScope(), 9
	if m.MaxRecords == 0 {
		m.MaxRecords = 100
	}
	return p.records(p.request(&m))
}

// records formats the response to a poll as offset/attempts=payload.
func (p groupPeer) records(response wire.Message) string {
	p.f.t.Helper()
	a, ok := response.(*wire.GroupRecords)
	if !ok || a.RequestID != 9 {
		p.f.t.Fatalf("a poll got the response %#v", response)
	}
	var all []string
	for _, r := range a.Records {
		text := fmt.Sprintf("%d/%d=%s", r.Offset, r.Attempts, r.Payload)
		if r.SkippedBefore > 0 {
			text += fmt.Sprintf("(%d)", r.SkippedBefore)
		}
		all = append(all, text)
	}
	return strings.Join(all, " ")
}

func settleRequest(request string, offset record.Offset) *wire.GroupSettle {
	return &wire.GroupSettle{Type: request, GroupScope: groupScope(), Offset: offset, RequestID: 5}
}

func (p groupPeer) settle(m *wire.GroupSettle) {
	p.f.t.Helper()
	if a, ok := p.request(m).(*wire.CacheOK); !ok || a.RequestID != 5 {
		p.f.t.Errorf("%s of %d: %#v", m.Type, m.Offset, a)
	}
}

func (p groupPeer) info() *wire.GroupInfo {
	p.f.t.Helper()
	a, ok := p.request(&wire.GroupRequest{Type: wire.TypeGroupDescribe, GroupScope: groupScope(), RequestID: 6}).(*wire.GroupInfo)
	if !ok || a.RequestID != 6 {
		p.f.t.Fatalf("group_describe: %#v", a)
	}
	return a
}

func (p groupPeer) publish(payloads ...string) {
	p.f.t.Helper()
	k := p.openAuthenticated()
	k.publish(batch(1, "updates", "", payloads...))
	if a := k.readAck(); a.Failed {
		p.f.t.Fatalf("%+v", a)
	}
	k.s.Close()
	k.mustEnd()
}

func startGroups(t *testing.T, o fixtureOptions) (*fixture, groupPeer) {
	t.Helper()
	o.log = true
	f := startServer(t, o)
	f.createDurable("updates", 1)
	return f, groupPeer{f.connect()}
}

// TestGroupRequests sends every kind of group request.
func TestGroupRequests(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	check := func(what string, got, want any) {
		t.Helper()
		if fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("%s: %v, want %v", what, got, want)
		}
	}
	if i := p.info(); i.HasCommitted || i.Tail != 0 {
		t.Errorf("a group that does not exist: %+v", i)
	}
	check("a poll of an empty shard", p.poll(wire.GroupPoll{}), "")
	check("it waits", p.poll(wire.GroupPoll{WaitMillis: 20}), "")
	p.publish("a", "", "c", "d", "e", "f")
	check("polled", p.poll(wire.GroupPoll{MaxRecords: 3}), "0/1=a 1/1= 2/1=c")
	p.settle(settleRequest(wire.TypeGroupAck, 0))
	p.settle(settleRequest(wire.TypeGroupAck, 0))
	nack := settleRequest(wire.TypeGroupNack, 1)
	nack.Attempts = 1
	p.settle(nack)
	check("owed before new", p.poll(wire.GroupPoll{MaxRecords: 2}), "1/2= 3/1=d")
	p.wantError(nack, wire.CodeStaleClaim, wire.RetryFatal, "delivery 1 of offset 1")
	nack.Attempts, nack.DelayMillis = 2, 3_600_000
	p.settle(nack)
	extend := &wire.GroupExtend{GroupScope: groupScope(), Offset: 2, Attempts: 1, ExtendMillis: 1 << 60, RequestID: 8}
	if a, ok := p.request(extend).(*wire.GroupExtended); !ok || a.RequestID != 8 || a.VisibleMillis != 12*3_600_000 {
		t.Errorf("group_extend: %#v", a)
	}
	if i := p.info(); i.Committed != 1 || i.Tail != 6 || i.InFlight != 3 || i.AwaitingRedelivery != 0 || i.DeadLetters != 0 {
		t.Errorf("group_describe: %+v", i)
	}
	letters := func() []record.Offset {
		t.Helper()
		a, ok := p.request(&wire.GroupRequest{Type: wire.TypeGroupDeadLetters, GroupScope: groupScope(), RequestID: 4}).(*wire.GroupDeadLetterList)
		if !ok || a.RequestID != 4 {
			t.Fatalf("group_dead_letters: %#v", a)
		}
		return a.Offsets
	}
	p.settle(settleRequest(wire.TypeGroupDeadLetter, 3))
	p.settle(settleRequest(wire.TypeGroupDeadLetter, 2))
	check("dead letters", letters(), []record.Offset{2, 3})
	p.settle(settleRequest(wire.TypeGroupDiscard, 3))
	p.settle(settleRequest(wire.TypeGroupDiscard, 3)) // Published clients may repeat a discard.
	p.settle(settleRequest(wire.TypeGroupRedrive, 2))
	check("dead letters", letters(), "[]")
	check("with a fresh count", p.poll(wire.GroupPoll{MaxRecords: 1}), "2/1=c")

	seek := func(start record.Start, ifNew bool) string {
		t.Helper()
		a, ok := p.request(&wire.GroupSeek{GroupScope: groupScope(), Start: start, OnlyIfNewGroup: ifNew, RequestID: 3}).(*wire.GroupPosition)
		if !ok || a.RequestID != 3 {
			t.Fatalf("group_seek: %#v", a)
		}
		return fmt.Sprint(a.Offset, a.Moved)
	}
	check("seek if new", seek(record.Start{Kind: record.StartLatest}, true), "1 false")
	check("seek to the end", seek(record.Start{Kind: record.StartLatest}, false), "6 true")
	check("seek to an offset", seek(record.Start{Kind: record.StartOffset, Offset: 4}, false), "4 true")
	check("from there", p.poll(wire.GroupPoll{MaxRecords: 1}), "4/1=e")
	remove := &wire.GroupRequest{Type: wire.TypeGroupDelete, GroupScope: groupScope(), RequestID: 2}
	for _, existed := range []bool{true, false} {
		if a, ok := p.request(remove).(*wire.GroupDeleted); !ok || a.RequestID != 2 || a.Existed != existed {
			t.Errorf("group_delete: %#v, want existed %v", a, existed)
		}
	}
	check("seek if new", seek(record.Start{Kind: record.StartLatest}, true), "6 true")
	waitFor(t, "no pages to be held", func() bool { return f.service.Budgets().Responses.Held() == 0 })
}

// A stream whose sending side has failed ends without waiting for its requests. Its connection may then
// already be waiting for its goroutines, so no further goroutine may start.
func TestRequestOfFailedStreamIsNotRerouted(t *testing.T) {
	req, _ := newGroupRequest[queue.Settle](&clientStream{conn: new(conn)})
	req.Outcome = model.NotLeader
	req.stream.writer.sendFailed = true
	if req.rerouteOnce() {
		t.Error("the request was rerouted")
	}
}

// Invalid group requests are rejected and have no effect.
func TestGroupBadInput(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	f.createStream("memory", 1, fanout.DropNew)
	p.publish("a", "b")
	p.poll(wire.GroupPoll{MaxRecords: 1})
	before := *p.info()
	scope := func(change func(*wire.GroupScope)) wire.GroupScope {
		g := groupScope()
		change(&g)
		return g
	}
	stale, invalid := wire.CodeStaleClaim, wire.CodeInvalidRequest
	for _, tt := range []struct {
		request wire.Message
		code    wire.Code
		retry   wire.Retry
		words   string
	}{
		{settleRequest(wire.TypeGroupAck, 2), invalid, wire.RetryFatal, "offset 2 is outside"},
		{settleRequest(wire.TypeGroupAck, 1<<63), invalid, wire.RetryFatal, "offset 9223372036854775808"},
		{settleRequest(wire.TypeGroupAck, 1), stale, wire.RetryRetry, "has not been delivered"},
		{settleRequest(wire.TypeGroupNack, 1), stale, wire.RetryRetry, "has not been delivered"},
		{settleRequest(wire.TypeGroupDeadLetter, 1), stale, wire.RetryRetry, "has not been delivered"},
		{&wire.GroupExtend{GroupScope: groupScope(), Attempts: 2, ExtendMillis: 1}, stale, wire.RetryFatal, "delivery 2 of offset 0"},
		{&wire.GroupExtend{GroupScope: groupScope(), ExtendMillis: 1}, stale, wire.RetryFatal, "delivery 0"},
		{&wire.GroupExtend{GroupScope: groupScope(), Attempts: 1}, invalid, wire.RetryFatal, "extend_ms is 0"},
		{&wire.GroupPoll{GroupScope: groupScope(), VisibilityMillis: 1 << 40}, invalid, wire.RetryFatal, "up to 12h"},
		{&wire.GroupSettle{Type: wire.TypeGroupAck, GroupScope: scope(func(g *wire.GroupScope) { g.Group = "unknown" })},
			stale, wire.RetryRetry, "unknown"},
		{settleRequest(wire.TypeGroupRedrive, 0), invalid, wire.RetryFatal, "not a dead letter"},
		{&wire.GroupPoll{GroupScope: groupScope(), HasConsumer: true}, invalid, wire.RetryFatal, "consumer name has 0 bytes"},
		{&wire.GroupPoll{GroupScope: groupScope(), HasConsumer: true, Consumer: strings.Repeat("x", 129)}, invalid, wire.RetryFatal, "129 bytes"},
		{&wire.GroupSeek{GroupScope: groupScope(), Start: record.Start{Kind: record.StartOffset, Offset: 3}}, invalid, wire.RetryFatal, "offset 3 is outside"},
		{&wire.GroupPoll{GroupScope: scope(func(g *wire.GroupScope) { g.Group = "" })}, invalid, wire.RetryFatal, "group name"},
		{&wire.GroupPoll{GroupScope: scope(func(g *wire.GroupScope) { g.Group = strings.Repeat("x", 129) })}, invalid, wire.RetryFatal, "group name"},
		{&wire.GroupPoll{GroupScope: scope(func(g *wire.GroupScope) { g.Shard = 1 })}, invalid, wire.RetryFatal, "shard 1 is out of range"},
		{&wire.GroupPoll{GroupScope: scope(func(g *wire.GroupScope) { g.Stream = "memory" })}, invalid, wire.RetryFatal, "stream memory is in memory"},
		{&wire.GroupPoll{GroupScope: scope(func(g *wire.GroupScope) { g.Stream = "none" })}, wire.CodeNotFound, wire.RetryAfter, "stream not found"},
	} {
		p.wantError(tt.request, tt.code, tt.retry, tt.words)
	}
	if after := *p.info(); !reflect.DeepEqual(after, before) {
		t.Errorf("the group is %+v, was %+v", after, before)
	}
}

// TestGroupsPerShardAreLimited creates groups up to the limit of a shard.
func TestGroupsPerShardAreLimited(t *testing.T) {
	_, p := startGroups(t, fixtureOptions{groups: queue.Limits{MaxPerShard: 2}})
	p.publish("a")
	for _, name := range []string{"a", "b", "c"} {
		request := &wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1, RequestID: 9}
		request.Group = name
		if name < "c" {
			if got := p.records(p.request(request)); got != "0/1=a" {
				t.Errorf("group %s gets %q", name, got)
			}
			continue
		}
		p.wantError(request, wire.CodeLimitExceeded, wire.RetryFatal, "2 groups")
	}
}

// A long poll completes when records become available, and is canceled when its client disconnects.
func TestGroupPollWaits(t *testing.T) { memnet.Test(t, testGroupPollWaits) }

func testGroupPollWaits(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	waiting := func() *testStream {
		k := p.openAuthenticated()
		k.send(&wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 10, WaitMillis: 1 << 60, RequestID: 9})
		return k
	}
	shard := f.catalog.Streams.Resolve([]byte("t1"), []byte("default"), []byte("updates")).Shards()[0]
	polls := func(n int) {
		t.Helper()
		waitFor(t, fmt.Sprint(n, " polls to wait"), func() bool {
			waiting := make(chan int)
			err := f.group.Loop(shard.Owner()).PostOffCore(core.Func(func(*core.Loop) {
				waiting <- queue.WaitingPolls(shard)
			}))
			if err != nil {
				t.Fatal(err)
			}
			return <-waiting == n
		})
	}
	gone := waiting()
	polls(1)
	gone.s.Close()
	gone.s.(*quic.Stream).CancelRead(0)
	polls(0)
	first, second := waiting(), waiting()
	polls(2)
	// A stream's reader may release its buffer after the shard has registered the poll.
	waitFor(t, "waiting polls to release their read buffers", func() bool { return f.service.Budgets().Requests.Held() == 0 })
	polls(2)
	p.publish("a")
	p.publish("b")
	if got := p.records(first.readMessage()) + " " + p.records(second.readMessage()); got != "0/1=a 1/1=b" && got != "1/1=b 0/1=a" {
		t.Errorf("two polls get %q", got)
	}
	last := waiting()
	polls(1)
	go f.server.Drain(t.Context())
	if got := p.records(last.readMessage()); got != "" {
		t.Errorf("a poll gets %q when the broker drains", got)
	}
}

// A named consumer that reconnects reclaims its records immediately (nats-server 4627). The records
// of other dead consumers are redelivered when their leases expire (rabbitmq-server 15473).
func TestClaimsOfDeadConsumersAreRedelivered(t *testing.T) {
	memnet.Test(t, testClaimsOfDeadConsumersAreRedelivered)
}

func testClaimsOfDeadConsumersAreRedelivered(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	p.publish("a", "b", "c")
	named := wire.GroupPoll{HasConsumer: true, Consumer: "w1", Reclaim: true, MaxRecords: 1}
	if got := p.poll(named); got != "0/1=a" {
		t.Errorf("the first poll gets %q", got)
	}
	if got := p.poll(named); got != "1/1=b" {
		t.Errorf("the next one over the same connection gets %q", got)
	}
	start := time.Now()
	if got := p.poll(wire.GroupPoll{VisibilityMillis: 5000}); got != "2/1=c" {
		t.Errorf("another consumer gets %q", got)
	}
	p.close()
	p = groupPeer{f.connect()}
	named.MaxRecords = 2
	if got := p.poll(named); got != "0/2=a 1/2=b" {
		t.Errorf("over another connection it gets %q", got)
	}
	if got := p.poll(wire.GroupPoll{WaitMillis: 30_000}); got != "2/2=c" {
		t.Errorf("the expired records were redelivered as %q", got)
	}
	memnet.CheckElapsed(t, "the expired record was redelivered", start, 5*time.Second)
}

// A late ack does not settle a record that has been redelivered to another consumer (nats-server
// 4786).
func TestLateAck(t *testing.T) { memnet.Test(t, testLateAck) }

func testLateAck(t *testing.T) {
	_, p := startGroups(t, fixtureOptions{})
	p.publish("a")
	start := time.Now()
	p.poll(wire.GroupPoll{VisibilityMillis: 5000})
	if got := p.poll(wire.GroupPoll{WaitMillis: 30_000}); got != "0/2=a" {
		t.Fatalf("the second consumer gets %q", got)
	}
	memnet.CheckElapsed(t, "the record was redelivered", start, 5*time.Second)
	ack := settleRequest(wire.TypeGroupAck, 0)
	ack.Attempts = 1
	p.wantError(ack, wire.CodeStaleClaim, wire.RetryFatal, "delivery 1 of offset 0")
	if i := p.info(); i.InFlight != 1 {
		t.Errorf("after the late ack: %+v", i)
	}
	ack.Attempts = 2
	p.settle(ack)
}

// When retention deletes unfinished records, the group skips them and reports their number instead
// of delivering empty records (redis 6199).
func TestTrimmedClaims(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	p.publish("a", "b", "c", "d", "e")
	p.poll(wire.GroupPoll{MaxRecords: 2, VisibilityMillis: 1})
	sh := f.catalog.Streams.Resolve([]byte("t1"), []byte("default"), []byte("updates")).Shards()[0]
	if err := sh.TrimOffCore(t.Context(), 4, shard.AnyTime); err != nil {
		t.Fatal(err)
	}
	p.settle(settleRequest(wire.TypeGroupAck, 0))
	if got := p.poll(wire.GroupPoll{}); got != "4/1=e(2)" {
		t.Errorf("behind what is gone comes %q", got)
	}
	if i := p.info(); i.Committed != 4 || i.InFlight != 1 || i.AwaitingRedelivery != 0 {
		t.Errorf("the group is %+v", i)
	}
}

// TestPollResponsesFitAFrame polls records from memory and from the log that exceed one response
// together, and a record whose JSON alone exceeds max_frame_bytes.
func TestPollResponsesFitAFrame(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{ring: fanout.Limits{RingBytes: 64 << 10, RingRecords: 100, MinRecords: 1},
		change: func(c *testConfig) {
			c.Limits.FrameBytes = 1 << 20
			c.Sessions = tokenSessions("me")
		}})
	f.token = issueToken(t, "me", time.Now(), time.Hour)
	k := p.openAuthenticated()
	want := map[record.Offset][]byte{}
	for i := range 60 {
		payload := bytes.Repeat([]byte{byte(i)}, 1+i*1000)
		if i == 30 {
			payload = make([]byte, 900<<10)
		}
		k.publish(batch(uint64(i), "updates", "", string(payload)))
		if a := k.readAck(); a.Failed {
			t.Fatalf("%+v", a)
		}
		want[record.Offset(i)] = payload
	}
	responses := 0
	for len(want) > 0 {
		a, ok := p.request(&wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1000, RequestID: 9}).(*wire.GroupRecords)
		if !ok || len(a.Records) == 0 && responses > 100 {
			t.Fatalf("%d records are left: %#v", len(want), a)
		}
		responses++
		for _, r := range a.Records {
			if r.Attempts != 1 || !bytes.Equal(r.Payload, want[r.Offset]) || r.TimestampMicros != 0 || r.Publisher != "" {
				t.Errorf("offset %d, attempt %d: %d bytes, want %d", r.Offset, r.Attempts, len(r.Payload), len(want[r.Offset]))
			}
			delete(want, r.Offset)
		}
	}
	if responses < 2 {
		t.Errorf("after %d responses %d records are left", responses, len(want))
	}
	knows := p.open()
	offer := authMessage()
	offer.ClientFeatures |= wire.FeatureGroupPublisher | wire.FeatureRecordTimestamps
	knows.send(offer)
	knows.readMessage()
	knows.send(&wire.GroupPoll{GroupScope: wire.GroupScope{Scope: scopeOf("updates"), Group: "other"}, MaxRecords: 1})
	a := knows.readMessage().(*wire.GroupRecords)
	if r := a.Records[0]; r.Publisher != "me" || time.Since(time.UnixMicro(int64(r.TimestampMicros))) > time.Hour {
		t.Errorf("a client that reads publishers and times gets %+v", r)
	}
	waitFor(t, "no pages to be held", func() bool { return f.service.Budgets().Responses.Held() == 0 })
}

// A waiting request does not block other requests on its stream, and an error carries the ID of its
// request.
func TestSharedStream(t *testing.T) {
	_, p := startGroups(t, fixtureOptions{})
	k := p.open()
	hello := authMessage()
	hello.ClientFeatures |= wire.FeatureMultiplexedRequests
	k.send(hello)
	if a, ok := k.readMessage().(*wire.AuthOK); !ok || !a.ServerFeatures.Has(wire.FeatureMultiplexedRequests) {
		t.Fatalf("%#v", a)
	}
	scope := groupScope()
	k.send(&wire.GroupPoll{GroupScope: scope, MaxRecords: 5, WaitMillis: 30_000, RequestID: 1})
	// no records are available, so it waits
	k.send(&wire.GroupPoll{GroupScope: scope, WaitMillis: 30_000, RequestID: 2})
	k.send(&wire.GroupRequest{Type: wire.TypeGroupDescribe, GroupScope: scope, RequestID: 3})
	if a, ok := k.readMessage().(*wire.GroupInfo); !ok || a.RequestID != 3 {
		t.Fatalf("%#v", a)
	}
	k.send(&wire.GroupSettle{Type: wire.TypeGroupAck, GroupScope: scope, Offset: 7, RequestID: 4})
	if a, ok := k.readMessage().(*wire.Error); !ok || a.RequestID != 4 || !a.HasRequestID || a.Code != wire.CodeInvalidRequest {
		t.Fatalf("%#v", a)
	}
	p.publish("a", "b")
	seen := make(map[uint64]int)
	for range 2 {
		a, ok := k.readMessage().(*wire.GroupRecords)
		if !ok {
			t.Fatalf("%#v", a)
		}
		seen[a.RequestID] = len(a.Records)
	}
	if n, told := seen[2]; seen[1] == 0 || !told || n != 0 {
		t.Errorf("the polls got %v records", seen)
	}
	k.s.Close()
	k.mustEnd()
}

// A published client names a record by its offset alone.
func TestAckOfAnOffsetOfADeletedStreamIsStale(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	p.publish("old")
	p.poll(wire.GroupPoll{})
	if err := f.catalog.Streams.Delete(t.Context(), "t1", "default", "updates"); err != nil {
		t.Fatal(err)
	}
	f.createDurable("updates", 1)
	p.publish("new")
	p.poll(wire.GroupPoll{})
	p.wantError(settleRequest(wire.TypeGroupAck, 0), wire.CodeStaleClaim, wire.RetryFatal, "offset 0")
	if info := p.info(); info.InFlight != 1 {
		t.Errorf("the new record is no longer in flight: %+v", info)
	}
}

func TestCoreGroupLimitNamesItsSetting(t *testing.T) {
	_, p := startGroups(t, fixtureOptions{groups: queue.Limits{MaxPerCore: 1}})
	p.publish("a")
	request := &wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1, RequestID: 9}
	p.records(p.request(request))
	request.Group = "another"
	p.wantError(request, wire.CodeLimitExceeded, wire.RetryFatal, "groups in total")
}

// A large response to a poll is written in parts, and an inline event must not get between them.
func TestEventsDoNotInterruptPollResponses(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	f.createStream("events", 1, fanout.DropNew)
	payload := strings.Repeat("x", 3<<20) // more than the transport buffers
	p.publish(payload)
	k := f.connect().openWithFeatures(wire.FeatureInlineEvents)
	k.send(subscribeTo("events", 0, record.Start{}))
	k.readMessage()
	k.send(&wire.Deliver{})
	k.send(&wire.GroupPoll{GroupScope: groupScope(), RequestID: 9, MaxRecords: 1})
	var head [wire.HeaderBytes]byte
	if _, err := io.ReadFull(k.s, head[:]); err != nil {
		t.Fatal(err)
	}
	publisher := p.openAuthenticated()
	publisher.publish(batch(1, "events", "", "event"))
	publisher.readAck()
	header, _ := wire.ParseHeader(head[:])
	body := make([]byte, header.Length)
	if _, err := io.ReadFull(k.s, body); err != nil {
		t.Fatal(err)
	}
	m, err := wire.ParseMessage(body)
	if err != nil {
		t.Fatal(err)
	}
	if p.records(m) != "0/1="+payload {
		t.Error("the response has a different record")
	}
}
