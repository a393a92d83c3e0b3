package flx

import (
	"math"
	"testing"

	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/netio/flow"
	"felix/netio/memnet"
	"felix/netio/wire"
)

func TestUnreadWatchesAreStoppedAtTheMemoryBudget(t *testing.T) {
	memnet.Test(t, testUnreadWatchesAreStoppedAtTheMemoryBudget)
}

func testUnreadWatchesAreStoppedAtTheMemoryBudget(t *testing.T) {
	const valueBytes, watches = 1 << 20, 48
	f := startServer(t, fixtureOptions{log: true, memoryBudgetBytes: 32 << 20})
	f.createCache()
	writer := f.connect().openAuthenticated()
	writer.send(&wire.CachePut{CacheKey: cacheKey("k"), Value: make([]byte, valueBytes)})
	writer.readMessage()

	p := f.connect()
	k := p.openAuthenticated()
	watch := &wire.CacheWatch{Key: "k", HasKey: true, Retained: true}
	watch.TenantID, watch.Namespace, watch.Cache = "t1", "default", "c"
	var requests []byte
	for range watches {
		requests = wire.AppendMessage(requests, watch)
	}
	k.writeRaw(requests)
	// The connection is closed only if watches start faster than their values are encoded.
	waitFor(t, "watches to be rejected or closed", func() bool {
		return f.server.counters.memoryRejections.Load()+f.listener.Memory().Stats().ConnectionsClosed > 0
	})
	p.close()
	waitFor(t, "the memory to be released", func() bool { return f.listener.Memory().Stats().Bytes[flow.MemoryDeliveries] == 0 })

	writer.send(&wire.CachePut{CacheKey: cacheKey("k")})
	if m, ok := writer.readMessage().(*wire.OK); !ok {
		t.Errorf("the other connection got %#v", m)
	}
}

func TestLongDeadLetterListNeedsMemory(t *testing.T) {
	f, p := startGroups(t, fixtureOptions{})
	const letters = maxUnchargedDeadLetters + 1
	p.publish(make([]string, letters)...)
	sh := f.catalog.Streams.Resolve([]byte("t1"), []byte("default"), []byte("updates")).Shards()[0]
	poll := &queue.Poll{Group: "g", MaxRecords: letters}
	err := queuetest.Do(t.Context(), sh, poll)
	if err != nil {
		t.Fatal(err)
	}
	defer poll.Release()
	claimed, err := poll.RecordsOffCore(nil, math.MaxInt, 0)
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range claimed {
		poll.RejectOversizedOffCore(&r)
	}
	waitFor(t, "the dead letters", func() bool { return p.info().DeadLetters == letters })

	k := p.openAuthenticated()
	list := &wire.GroupRequest{Type: wire.TypeGroupDeadLetters, GroupScope: groupScope()}
	release := exhaust(f.service.Budgets().Responses)
	k.send(list)
	k.mustReject(wire.CodeOverloaded, "dead letters")
	release()
	k.send(list)
	if m, ok := k.readMessage().(*wire.GroupDeadLetterList); !ok || len(m.Offsets) != letters {
		t.Fatalf("got %T, want %d offsets", m, letters)
	}
	waitFor(t, "the memory to be released", func() bool { return f.service.Budgets().Responses.Held() == 0 })
}
