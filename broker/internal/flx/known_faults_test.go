package flx

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"testing"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// These tests cover bugs that other message brokers have had.

// Freeing k slots admits exactly k publishes in the same pass and wakes no others (no thundering
// herd).
func TestFreedSlotsWakeNoExtraWaiters(t *testing.T) {
	for _, k := range []int{1, 3, 50} {
		f := startServer(t, fixtureOptions{cores: 2, change: func(c *testConfig) { c.Limits.QueueWait = time.Minute }})
		stream := f.createStream("updates", 2, fanout.DropNew)
		key := ""
		// pick a shard on core 1, so that publishes complete in a later pass
		for i := 0; key == ""; i++ {
			if text := fmt.Sprint(i); stream.ShardFor([]byte(text), true).Owner() == 1 {
				key = text
			}
		}
		slots, n := f.service.Dispatcher(0).Slots, f.service.Limits().Slots
		free := f.occupySlots()
		const peers, each = 5, 40
		var talks []*testStream
		d := f.dialer()
		for range peers {
			conn, err := d.dialTo(netip.AddrPortFrom(f.listener.Addr().Addr(), f.listener.DedicatedPorts()[0]), "felix/1")
			if err != nil {
				t.Fatal(err)
			}
			talk := (&peer{f: f, conn: conn}).openAuthenticated()
			for i := range uint64(each) {
				talk.publish(batch(i+1, "updates", key, "x"))
			}
			talks = append(talks, talk)
		}
		f.awaitSlotWaiters(peers * each)
		f.runOnCore(0, func(l *core.Loop) {
			before := slots().Stats()
			slots().Release(l, k)
			after := slots().Stats()
			if after.AdmittedWaiters-before.AdmittedWaiters != uint64(k) || before.Waiting-after.Waiting != k || after.InUse != n {
				t.Errorf("%d slots freed: %+v, then %+v", k, before, after)
			}
		})
		for _, talk := range talks { // each completed publish admits one more
			for i := range uint64(each) {
				if a := talk.readAck(); a.Failed || a.RequestID != i+1 {
					t.Fatalf("ack %+v, want %d", a, i+1)
				}
			}
		}
		if s := f.stats(); s.WaitersAdmitted != peers*each || s.WaitersAdmitted != s.SlotsFreedWhileWaiting {
			t.Errorf("%d admissions for %d freed slots", s.WaitersAdmitted, s.SlotsFreedWhileWaiting)
		}
		f.runOnCore(0, func(l *core.Loop) {
			for range k {
				// free releases as many slots as occupySlots took
				slots().Acquire(l, &core.SlotWaiter{})
			}
		})
		free()
	}
}

// A stream whose publish window is full does not block the other streams of its connection.
func TestStalledStreamDoesNotBlockItsConnection(t *testing.T) {
	memnet.Test(t, testStalledStreamDoesNotBlockItsConnection)
}

func testStalledStreamDoesNotBlockItsConnection(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1})
	f.createStream("updates", 2, fanout.DropNew)
	free := f.occupySlots()
	p := f.connect()
	k := p.openAuthenticated()
	const n = 3000
	sent := make(chan struct{})
	go func() {
		defer close(sent)
		var all []byte
		for range n {
			all = wire.AppendPublish(all, unackedBatch("updates", "", "0123456789"))
		}
		k.writeRaw(all)
	}()
	window := int64(f.service.Limits().UnackedWindow)
	waitFor(t, "the stream to hold all it may", func() bool { return f.stats().SlotsWaiting == window })
	p.assertAlive()
	sub := p.openAuthenticated()
	sub.send(subscribeTo("updates", 0, record.Start{}))
	if _, ok := sub.readMessage().(*wire.Subscribed); !ok {
		t.Fatal("not subscribed")
	}
	e := p.acceptEvents()
	other := p.openAuthenticated() // each stream has its own window
	other.publish(unackedBatch("updates", "", "other"))
	waitFor(t, "the other stream's", func() bool { return f.stats().SlotsWaiting == window+1 })
	if s := f.stats(); s.SlotsWaiting != window+1 || s.Records != 0 {
		t.Errorf("stats %+v", s)
	}
	free()
	<-sent
	for next := record.Offset(0); next < n+1; {
		ev := e.next()
		if ev.BaseOffset != next {
			t.Fatalf("frame at %d, want %d", ev.BaseOffset, next)
		}
		next += record.Offset(ev.Count)
	}
}

// Neither Drain nor Close waits forever for publishes that never complete.
func TestShutdownDoesNotWaitForever(t *testing.T) { memnet.Test(t, testShutdownDoesNotWaitForever) }

func testShutdownDoesNotWaitForever(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1, change: func(c *testConfig) {
		c.Limits.QueueWait, c.Limits.AckWait = time.Hour, 50*time.Millisecond
	}})
	f.createStream("updates", 1, fanout.DropNew)
	free := f.occupySlots()
	k := f.connect().openAuthenticated()
	k.publish(unackedBatch("updates", "", "x"))
	k.publish(batch(1, "updates", "", "x"))
	f.awaitSlotWaiters(2)
	start := time.Now()
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	if err := f.server.Drain(ctx); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("drain: %v", err)
	}
	memnet.CheckElapsed(t, "Drain returned", start, 100*time.Millisecond)
	if err := f.closeServer(); err != nil {
		t.Errorf("close: %v", err)
	}
	memnet.CheckElapsed(t, "Close returned", start, 150*time.Millisecond)
	if s := f.stats(); s.StreamsAbandoned != 1 {
		t.Errorf("stats %+v", s)
	}
	free() // late completions must still release their resources
	waitFor(t, "balanced books", func() bool {
		s := f.stats()
		return s.Records == 2 && s.SlotsWaiting == 0 && s.SlotsInUse == 0 && s.IngressBytes == 0
	})
}

// After a stream is recreated, new publishes go to the new stream, and publishes for the old stream
// do not.
func TestPublishToRecreatedStream(t *testing.T) {
	f := startServer(t, fixtureOptions{cores: 1})
	f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	for i := range uint64(3) {
		k.publish(batch(i+1, "updates", "", "old"))
		if a := k.readAck(); a.Failed || a.Offset != record.Offset(i) {
			t.Fatalf("ack %+v", a)
		}
	}
	k.publish(idempotent(4, 7, 0))
	if m, ok := k.readMessage().(*wire.PublishOK); !ok || m.Offset != 3 {
		t.Fatalf("%+v", m)
	}
	free := f.occupySlots()
	k.publish(batch(5, "updates", "", "for the old one"))
	f.awaitSlotWaiters(1)
	if err := f.catalog.Streams.Delete(t.Context(), "t1", "default", "updates"); err != nil {
		t.Fatal(err)
	}
	f.createStream("updates", 1, fanout.DropNew)
	k.publish(batch(6, "updates", "", "for the new one"))
	f.awaitSlotWaiters(2)
	free()
	if a := k.readAck(); a.RequestID != 5 || !a.Failed || a.Code != wire.CodeNotFound {
		t.Fatalf("ack %+v", a)
	}
	if a := k.readAck(); a.RequestID != 6 || a.Failed || a.Offset != 1<<32 {
		t.Fatalf("ack %+v, want the first offset of the new stream", a)
	}
	k.publish(idempotent(7, 7, 1)) // the producer's first batch went to the old stream
	if m, ok := k.readMessage().(*wire.PublishRefused); !ok || m.Reason.Kind != wire.RefusalUnknownProducer {
		t.Fatalf("%+v", m)
	}
}
