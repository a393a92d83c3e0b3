package flx

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"felix/broker/internal/shard"
	"felix/netio/wire"
	"felix/wal/record"
)

func TestConsumersTimesShardsAreLimited(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("updates", 4)
	f.server.shardWaitBudget.SetLimit(5)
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
	waitFor(t, "the waits to be released", func() bool { return f.server.shardWaitBudget.Held() == 0 })
}

func TestUnreadPollResponsesWaitForMemory(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	const recordBytes, polls = 1 << 20, 24
	p.publish(strings.Repeat("x", recordBytes))
	f.server.responseBudget.SetLimit(2 * recordBytes)
	k := p.openAuthenticated()
	for i := range polls {
		scope := groupScope()
		scope.Group = fmt.Sprint("g", i)
		k.send(&wire.GroupPoll{GroupScope: scope, MaxRecords: 1})
	}
	tooMuch := func() bool { return f.server.responseBudget.Held() > 12*recordBytes }
	waitFor(t, "a response to wait", func() bool { return f.server.responseBudget.WaiterCount() > 0 || tooMuch() })
	if tooMuch() {
		t.Fatalf("unread responses hold %d bytes", f.server.responseBudget.Held())
	}
	for range polls {
		if m, ok := k.readMessage().(*wire.GroupRecords); !ok || len(m.Records) != 1 {
			t.Fatalf("got %T, want one record", m)
		}
	}
	waitFor(t, "the memory to be released", func() bool { return f.server.responseBudget.Held() == 0 })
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

func TestLargeAuthFramesShareABudget(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	const frameBytes = 2 * smallAuthBytes
	f.server.authFrameBudget.SetLimit(frameBytes)
	p := f.connect()
	p.openAuthenticated()
	for range 2 {
		p.open().writeRaw(wire.AppendHeader(nil, wire.Header{Length: frameBytes}))
	}
	waitFor(t, "the second frame to wait", func() bool { return f.server.authFrameBudget.WaiterCount() == 1 })
	p.openAuthenticated() // a small frame does not wait
	p.close()
	waitFor(t, "the memory to be released", func() bool { return f.server.authFrameBudget.Held() == 0 })
}

// The outcome of a forwarded request comes from another broker, so it can have any value.
func TestUnexpectedOutcomeIsAnError(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	sh := f.createStream("s", 1, 0).Shards[0]
	for _, o := range []shard.Outcome{shard.Pending, shard.StaleClaim, 255} {
		if r := shardRejection(o, sh); r.code != wire.CodeInternal || r.retryClass() != wire.RetryOutcomeUnknown {
			t.Errorf("outcome %d: %+v", o, r)
		}
	}
}
