package flx

import (
	"strings"
	"testing"
	"time"

	"felix/broker/internal/service"
	"felix/core"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/wal/record"
)

// onLoop runs f on the loop of a core.
func (f *fixture) onLoop(id core.ID, run func(*core.Loop)) {
	f.t.Helper()
	done := make(chan struct{})
	if err := f.group.Loop(id).PostOffCore(core.Func(func(l *core.Loop) { run(l); close(done) })); err != nil {
		f.t.Fatal(err)
	}
	<-done
}

// Every check reports a subscription that has work but sends nothing, until it makes progress.
func TestStalledSubscriber(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1})
	stream := f.createStream("orders", 1, fanout.DropNew)
	p := f.connect()
	k := p.openAuthenticated()
	waitFor(t, "the connection", func() bool { return len(f.server.connections()) == 1 })
	// This subscription has no goroutine, so it never makes progress.
	sub := &subscription{conn: f.server.connections()[0], shard: stream.Shards()[0]}
	sub.writerPhase.Store(writerWaiting)
	f.onLoop(0, func(l *core.Loop) {
		if _, _, err := sub.shard.Topic().Subscribe(l, &sub.Subscription, record.Start{}); err != nil {
			t.Error(err)
		}
		sub.shard.Topic().Start(l, &sub.Subscription)
	})
	f.server.subscribers.add(sub)
	defer func() {
		f.server.subscribers.remove(sub)
		sub.unregister()
	}()
	check := func(want int, isNew bool) {
		t.Helper()
		stalled := f.server.CheckSubscribers()
		if len(stalled) != want || want > 0 && stalled[0].NewlyStalled != isNew {
			t.Fatalf("%d stalled: %+v", len(stalled), stalled)
		}
		if want > 0 && !strings.Contains(stalled[0].String(), "t1/default/orders shard 0") {
			t.Errorf("%s", stalled[0])
		}
	}
	check(0, false)
	check(0, false) // nothing to do
	k.publish(batch(1, "orders", "", "a"))
	k.readAck()
	waitFor(t, "the record to be queued", func() bool { return sub.Stats().QueuedFrames > 0 })
	check(0, false) // the first check only takes a snapshot
	check(1, true)
	check(1, false)
	fanout.ReleaseAll(sub.TakeFrames(nil, 1<<20))
	check(0, false)
	check(0, false)
	k.publish(batch(2, "orders", "", "b"))
	k.readAck()
	waitFor(t, "the record to be queued", func() bool { return sub.Stats().QueuedFrames > 0 })
	check(0, false)
	check(1, true)
	if n := f.stats().SubscriberStalls; n != 2 {
		t.Errorf("%d stalls counted", n)
	}
}

// A subscription whose client does not read is blocked, not stalled.
func TestPeerThatDoesNotReadIsNoStall(t *testing.T) {
	memnet.Test(t, testPeerThatDoesNotReadIsNoStall)
}

func testPeerThatDoesNotReadIsNoStall(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1})
	f.createStream("orders", 1, fanout.DropNew)
	p := f.connect()
	e := p.subscribe(subscribeTo("orders", 0, record.Start{}))
	k := p.openAuthenticated()
	payload := string(make([]byte, 64<<10))
	for i := range 64 { // more than the windows of the peer
		k.publish(batch(uint64(i), "orders", "", payload))
		k.readAck()
	}
	state := func() string {
		for state, n := range f.server.SubscriptionStates() {
			if n > 0 {
				return state
			}
		}
		return ""
	}
	if got := state(); got != "live" {
		t.Fatalf("state %s before a look", got)
	}
	for range 2 { // the first check only takes a snapshot
		memnet.Advance(time.Second)
		if stalled := f.server.CheckSubscribers(); len(stalled) > 0 {
			t.Fatalf("stalled: %+v", stalled)
		}
	}
	page, _, err := f.server.Subscriptions(t.Context(), service.SubscriptionQuery{})
	if err != nil || len(page) != 1 || page[0].TailOffset != 64 || page[0].LagRecords != uint64(64-page[0].NextOffset) {
		t.Fatalf("%+v, %v", page, err)
	}
	if stalled := f.server.CheckSubscribers(); len(stalled) > 0 || page[0].State != statePeerBlocked || state() != statePeerBlocked {
		t.Fatalf("stalled: %+v; %+v", stalled, page)
	}
	if lag := page[0].LagRecords * uint64(len(payload)+4); page[0].LagBytes < lag || page[0].LagBytes > lag+lag/8 {
		t.Errorf("a lag of %d bytes, about %d are queued", page[0].LagBytes, lag)
	}
	if lag, err := f.server.MaxLag(t.Context()); lag != page[0].LagRecords || err != nil {
		t.Errorf("greatest lag %d, %v, want %d", lag, err, page[0].LagRecords)
	}
	for next := record.Offset(0); next < 64; {
		ev := e.next()
		next = ev.BaseOffset + record.Offset(ev.Count)
	}
	waitFor(t, "the subscription to be live", func() bool { return state() == "live" })
}
