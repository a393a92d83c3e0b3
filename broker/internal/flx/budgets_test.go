package flx

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/service"
	"felix/netio/flow"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

func TestConsumersTimesShardsAreLimited(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("updates", 4)
	f.service.Budgets().ShardWaits.SetLimits(5, 0)
	p := f.connect()
	first, second := p.openWithFeatures(wire.FeaturePushConsumers), p.openWithFeatures(wire.FeaturePushConsumers)
	first.send(consumeRequest(nil))
	if m, ok := first.readMessage().(*wire.OK); !ok {
		t.Fatalf("%#v", m)
	}
	second.send(consumeRequest(nil))
	second.mustReject(wire.CodeOverloaded, "once per shard")

	poll := &wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1, WaitMillis: 1 << 30}
	second.send(poll)
	second.send(poll)
	second.mustReject(wire.CodeOverloaded, "once per shard")

	p.close()
	waitFor(t, "the waits to be released", func() bool { return f.service.Budgets().ShardWaits.Held() == 0 })
}

func TestUnreadPollResponsesWaitForMemory(t *testing.T) {
	memnet.Test(t, testUnreadPollResponsesWaitForMemory)
}

func testUnreadPollResponsesWaitForMemory(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	const recordBytes, polls = 1 << 20, 24
	p.publish(strings.Repeat("x", recordBytes))
	f.service.Budgets().Responses.SetLimits(2*recordBytes, 0)
	k := p.openAuthenticated()
	for i := range polls {
		scope := groupScope()
		scope.Group = fmt.Sprint("g", i)
		k.send(&wire.GroupPoll{GroupScope: scope, MaxRecords: 1})
	}
	tooMuch := func() bool { return f.service.Budgets().Responses.Held() > 12*recordBytes }
	waitFor(t, "a response to wait", func() bool { return f.service.Budgets().Responses.WaiterCount() > 0 || tooMuch() })
	if tooMuch() {
		t.Fatalf("unread responses hold %d bytes", f.service.Budgets().Responses.Held())
	}
	for range polls {
		if m, ok := k.readMessage().(*wire.GroupRecords); !ok || len(m.Records) != 1 {
			t.Fatalf("got %T, want one record", m)
		}
	}
	waitFor(t, "the memory to be released", func() bool { return f.service.Budgets().Responses.Held() == 0 })
}

func TestStalledSubscribersShareOneEncoding(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, 0)
	const recordBytes, subscribers = 4 << 20, 32
	subscribe := func(n int) *peer {
		p := f.connect()
		k := p.open()
		withoutOffsets := authMessage() // so that the stored frames cannot be sent as they are
		withoutOffsets.ClientFlags &^= wire.FlagEventOffsets
		k.send(withoutOffsets)
		k.readMessage()
		for range n {
			k.send(subscribeTo("updates", 0, record.Start{}))
			k.readMessage()
		}
		return p
	}
	p, reader := subscribe(subscribers-1), subscribe(1)
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	before := heap()
	groupPeer{reader}.publish(strings.Repeat("x", recordBytes))
	waitFor(t, "every subscription to write", func() bool {
		writing := f.server.subscribers.list(func(sub *subscription) bool { return sub.writeCount.Load() > 0 })
		return len(writing) == subscribers
	})
	if grown := heap() - before; grown > subscribers/2*recordBytes {
		t.Errorf("%d subscribers of one record hold %d bytes", subscribers, grown)
	}
	e := reader.acceptEvents().next()
	if e.Count != 1 || len(e.Records) != record.LengthPrefixBytes+recordBytes {
		t.Errorf("got %d records in %d bytes", e.Count, len(e.Records))
	}
	p.close()
	waitFor(t, "the encoding to be released", func() bool {
		f.server.sharedEncodings.mu.Lock()
		defer f.server.sharedEncodings.mu.Unlock()
		return len(f.server.sharedEncodings.byKey) == 0
	})
}

func TestUnauthenticatedClientsCannotBlockLargeAuthFrames(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	frames := &f.server.authFrames
	frames.mu.Lock()
	frames.limitBytes = 2 * smallAuthBytes
	frames.mu.Unlock()
	held := func() int64 { return f.server.service.Tenants().Memory.Bytes(flow.MemoryRequests) }
	for i := range int64(2) {
		partial := append(wire.AppendHeader(nil, wire.Header{Length: 2 * smallAuthBytes}), make([]byte, smallAuthBytes+1)...)
		f.connect().open().writeRaw(partial)
		waitFor(t, "the frame to be charged", func() bool { return held() == (i+1)*smallAuthBytes })
	}
	k := f.connect().open()
	k.writeRaw(padMessage(authMessage(), 3*smallAuthBytes))
	if m, ok := k.readMessage().(*wire.AuthOK); !ok {
		t.Fatalf("got %#v", m)
	}
	waitFor(t, "the older frames to be dropped", func() bool { return held() == 0 })
}

// padMessage encodes m in a frame whose body has at least the given size.
func padMessage(m wire.Message, sizeBytes int) []byte {
	frame := append(wire.AppendMessage(nil, m), strings.Repeat(" ", sizeBytes)...)
	wire.PutHeader(frame, wire.Header{Length: uint32(len(frame) - wire.HeaderBytes)})
	return frame
}

// exhaust makes another client hold all of a budget, including its overdraft.
func exhaust(budget *flow.SharedBudget) (release func()) {
	const amount = 1 << 40
	share := budget.NewShare(new(flow.Meter), nil)
	share.TryReserve(amount) // takes the overdraft, if the budget has one
	share.ForceReserve(amount)
	return func() { share.Release(share.Held()) }
}

// The outcome of a forwarded request comes from another broker, so it can have any value.
func TestUnexpectedOutcomeIsAnError(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	sh := f.createStream("s", 1, 0).Shards()[0]
	for _, o := range []model.Outcome{model.Pending, model.StaleClaim, 255} {
		if r := shardRejection(o, sh); r.code != wire.CodeInternal || r.retryClass() != wire.RetryOutcomeUnknown {
			t.Errorf("outcome %d: %+v", o, r)
		}
	}
}

func TestDefaultFrameLimitIsTheProtocolMaximum(t *testing.T) {
	if got := (service.Limits{}).WithDefaults().FrameBytes; got != wire.MaxFrameBytes {
		t.Errorf("the default is %d bytes, want %d", got, wire.MaxFrameBytes)
	}
}
