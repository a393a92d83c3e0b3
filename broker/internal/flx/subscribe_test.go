package flx

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// setOnSlow sets a stream's slow-subscriber policy for future subscriptions.
func (f *fixture) setOnSlow(name string, policy fanout.Policy) {
	f.t.Helper()
	patch := catalog.Patch{Update: func(s *model.Settings) error {
		s.OnSlow = policy
		return nil
	}}
	if _, err := f.catalog.Streams.Patch(f.t.Context(), "t1", "default", name, patch); err != nil {
		f.t.Fatal(err)
	}
}

// readToEnd reads an event stream to its end. It returns the offset after the last record, the
// number of skipped offsets, and the final message, if any.
func (e *events) readToEnd(next record.Offset) (end record.Offset, missed uint64, m wire.Message) {
	e.t.Helper()
	for {
		h, body, err := readFrame(e.s)
		if errors.Is(err, io.EOF) {
			return next, missed, m
		}
		if err != nil {
			e.t.Fatalf("reading an event frame: %v", err)
		}
		if m != nil {
			e.t.Fatalf("a frame behind %s", m.MessageType())
		}
		if h.Flags == 0 {
			if m, err = wire.ParseMessage(body); err != nil {
				e.t.Fatal(err)
			}
			continue
		}
		var ev wire.Events
		if err := ev.Parse(h.Flags, body); err != nil {
			e.t.Fatal(err)
		}
		if ev.BaseOffset < next {
			e.t.Fatalf("offset %d behind %d", ev.BaseOffset, next)
		}
		missed += uint64(ev.BaseOffset - next)
		next = ev.BaseOffset + record.Offset(ev.Count)
	}
}

// A slow subscriber of a durable stream receives its queued events and then the offset at which it
// lagged, and can read the rest from the log. A client without support for that message sees a gap.
func TestSubscriptionLagged(t *testing.T) {
	for _, tt := range []struct {
		policy fanout.Policy
		told   bool
	}{{fanout.DropNew, true}, {fanout.DropOld, true}, {fanout.DropNew, false}} {
		memnet.Run(t, fmt.Sprintf("%s, told %v", tt.policy, tt.told), func(t *testing.T) {
			f := startServer(t, fixtureOptions{log: true})
			f.createDurable("orders", 1)
			f.setOnSlow("orders", tt.policy)
			p := f.connect()
			k := p.open()
			offer := authMessage()
			if !tt.told {
				offer.ClientFeatures &^= wire.FeatureSubscriptionLagged
			}
			k.send(offer)
			k.readMessage()
			request := subscribeTo("orders", 0, record.Start{})
			request.QueueCapacity, request.HasQueueCapacity = 4, true
			k.send(request)
			k.readMessage()
			e := p.acceptEvents()

			// Publish more than the peer's windows and the queue can hold.
			pub := p.openAuthenticated()
			payload := string(make([]byte, 64<<10))
			const records = 64
			for i := range records {
				pub.publish(batch(uint64(i), "orders", "", payload))
				if a := pub.readAck(); a.Failed {
					t.Fatalf("%+v", a)
				}
			}
			if !tt.told {
				if err := f.catalog.Streams.Delete(t.Context(), "t1", "default", "orders"); err != nil {
					t.Fatal(err)
				}
				if end, missed, m := e.readToEnd(0); missed == 0 && end == records ||
					m.MessageType() != wire.TypeStreamDeleted {
					t.Fatalf("read up to %d, missed %d, ended by %#v", end, missed, m)
				}
				return
			}
			end, missed, m := e.readToEnd(0)
			lagged, ok := m.(*wire.SubscriptionLagged)
			if !ok || lagged.SubscriptionID != e.id || lagged.ResumeFrom != end || missed != 0 || end == 0 ||
				end == records {
				t.Fatalf("read up to %d of %d, missed %d, ended by %#v", end, records, missed, m)
			}
			if s := f.stats(); s.Subscriptions != 0 {
				waitFor(t, "the subscription to go", func() bool { return f.stats().Subscriptions == 0 })
			}

			again := p.openAuthenticated()
			again.send(subscribeTo("orders", 0, record.Start{Kind: record.StartOffset, Offset: lagged.ResumeFrom}))
			again.readMessage()
			e = p.acceptEvents()
			for next := lagged.ResumeFrom; next < records; {
				ev := e.next()
				if ev.BaseOffset != next {
					t.Fatalf("offset %d where %d comes next", ev.BaseOffset, next)
				}
				next += record.Offset(ev.Count)
			}
		})
	}
}

// A subscriber of a deleted stream receives stream_deleted. During catch-up, it first receives its
// queued records without a gap.
func TestDeletedStreamWhileCatchingUp(t *testing.T) {
	memnet.Test(t, testDeletedStreamWhileCatchingUp)
}

func testDeletedStreamWhileCatchingUp(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true, ring: fanout.Limits{RingRecords: 64, MinRecords: 1, FrameRecords: 8}})
	f.createDurable("orders", 1)
	p := f.connect()
	k := p.openAuthenticated()
	payload := string(make([]byte, 8<<10))
	const records = 1500
	for i := 0; i < records; i += 10 {
		k.publish(batch(uint64(i), "orders", "", slices.Repeat([]string{payload}, 10)...))
		if a := k.readAck(); a.Failed {
			t.Fatalf("%+v", a)
		}
	}
	e := p.subscribe(subscribeTo("orders", 0, record.Start{Kind: record.StartEarliest}))
	first := e.next()
	if n := f.server.SubscriptionStates()["catching_up"]; n != 1 {
		t.Fatalf("the subscriber does not read the log: %v", f.server.SubscriptionStates())
	}
	if err := f.catalog.Streams.Delete(t.Context(), "t1", "default", "orders"); err != nil {
		t.Fatal(err)
	}
	end, missed, m := e.readToEnd(first.BaseOffset + record.Offset(first.Count))
	if deleted, ok := m.(*wire.StreamDeleted); !ok || deleted.SubscriptionID != e.id || missed != 0 || end >= records {
		t.Fatalf("read up to %d, missed %d, ended by %#v", end, missed, m)
	}
	// A client without support for the message sees a clean end.
	f.createDurable("orders", 1)
	old := p.open()
	offer := authMessage()
	offer.ClientFeatures &^= wire.FeatureStreamDeleted
	old.send(offer)
	old.readMessage()
	old.send(subscribeTo("orders", 0, record.Start{}))
	old.readMessage()
	e = p.acceptEvents()
	if err := f.catalog.Streams.Delete(t.Context(), "t1", "default", "orders"); err != nil {
		t.Fatal(err)
	}
	if end, _, m := e.readToEnd(0); end != 0 || m != nil {
		t.Fatalf("read up to %d, ended by %#v", end, m)
	}
}

// Clients that offer the features receive a record's publisher, append time and key. Other clients
// receive unchanged frames.
func TestPublisherTimeAndKeyAreDelivered(t *testing.T) {
	const exact = wire.FlagEventPublisher | wire.FlagEventTimestamps
	f := startServer(t, fixtureOptions{log: true, ring: fanout.Limits{RingBytes: 1}, change: func(c *testConfig) {
		c.Sessions = tokenSessions("reader", "ann", "bob", "", strings.Repeat("x", 255))
	}})
	f.token = issueToken(t, "reader", time.Now(), time.Hour)
	p := f.connect()
	as := func(token string, flags wire.Flags) *testStream {
		t.Helper()
		a := authMessage()
		a.Token, a.ClientFlags = issueToken(t, token, time.Now(), time.Hour), a.ClientFlags|flags
		a.ClientFeatures |= wire.FeatureRecordKey
		k := p.open()
		k.send(a)
		if ok, is := k.readMessage().(*wire.AuthOK); !is || ok.ServerFlags&exact != flags {
			t.Fatalf("%+v", ok)
		}
		return k
	}
	subscribe := func(stream string, flags wire.Flags) *events {
		t.Helper()
		k := as("reader", flags)
		k.send(subscribeTo(stream, 0, record.Start{Kind: record.StartEarliest}))
		if m, ok := k.readMessage().(*wire.Subscribed); !ok {
			t.Fatalf("%+v", m)
		}
		return p.acceptEvents()
	}
	f.createStream("memory", 1, fanout.Block)
	f.createDurable("durable", 1)
	publishes := []struct{ publisher, key string }{{"ann", "k1"}, {"bob", ""}, {"", "k2"}, {"ann", "k1"},
		{strings.Repeat("x", 255), ""}}
	talks := map[string]*testStream{}
	for _, tt := range publishes {
		if talks[tt.publisher] == nil {
			talks[tt.publisher] = as(tt.publisher, 0)
		}
	}
	live, plain := subscribe("memory", exact), subscribe("memory", 0)
	// fills a slab, so that the ring evicts earlier records
	payload := strings.Repeat("p", 3000)
	for i, tt := range publishes {
		for _, stream := range []string{"memory", "durable"} {
			talks[tt.publisher].publish(batch(uint64(i), stream, tt.key, payload, "second"))
			if a := talks[tt.publisher].readAck(); a.Failed {
				t.Fatalf("%+v", a)
			}
		}
	}
	read, ok := func() (*wire.StreamRecords, bool) {
		k := as("reader", 0)
		k.send(&wire.StreamRead{Scope: scopeOf("durable")})
		m, ok := k.readMessage().(*wire.StreamRecords)
		return m, ok
	}()
	if !ok || len(read.Records) != 2*len(publishes) {
		t.Fatalf("%+v", read)
	}
	for i, r := range read.Records {
		if tt := publishes[i/2]; r.Publisher != tt.publisher || string(r.Key) != tt.key || r.HasKey != (tt.key != "") ||
			r.TimestampMicros == 0 {
			t.Errorf("record %d was read as by %q with key %q at %d", i, r.Publisher, r.Key, r.TimestampMicros)
		}
	}
	if m, ok := p.request(&wire.StreamRead{Scope: scopeOf("durable")}).(*wire.StreamRecords); !ok ||
		m.Records[0].HasKey {
		t.Errorf("a client that does not read keys got %+v", m)
	}
	for name, e := range map[string]*events{"live": live, "from the log": subscribe("durable", exact)} {
		for n := 0; n < 2*len(publishes); {
			ev := e.next()
			for i, timed := 0, ev.Records; len(timed) > 0; i++ {
				at, offset := binary.BigEndian.Uint64(timed), int(ev.BaseOffset)+i
				if tt := publishes[n/2]; string(ev.Publisher) != tt.publisher || offset != n || at == 0 ||
					name != "live" && at != read.Records[n].TimestampMicros {
					t.Errorf("%s: record %d came as %d by %q at %d", name, n, offset, ev.Publisher, at)
				}
				_, timed = record.Next(timed[8:])
				n++
			}
		}
	}
	for n := 0; n < 2*len(publishes); {
		ev := plain.next()
		if ev.Flags != wire.EventsHeadFlags {
			t.Errorf("a client with the usual flags got a frame with %s", ev.Flags)
		}
		n += int(ev.Count)
	}

	long := batch(9, "memory", strings.Repeat("k", shard.MaxKeyBytes+1), "x")
	talks["ann"].publish(long)
	if a := talks["ann"].readAck(); a.Failed {
		t.Errorf("a long key: %+v", a)
	}
}
