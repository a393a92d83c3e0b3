package client

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"felix/netio/sockets"
	"felix/netio/wire"
)

func fill(t testing.TB, c *Client, stream string, n int, opts ...PublishOption) {
	t.Helper()
	for i := range n {
		_, err := c.Publish(within(t), stream, fmt.Appendf(nil, "r%d", i), append(opts, Ordered())...)
		check(t, err)
	}
}

// take reads n records and checks that the offsets of one shard rise by one from first.
func take(t testing.TB, sub *Subscription, first Offset, n int) {
	t.Helper()
	ctx := within(t)
	for i := range n {
		m, err := sub.Next(ctx)
		check(t, err)
		if m.Offset != first+Offset(i) || string(m.Data) != fmt.Sprintf("r%d", m.Offset) {
			t.Fatalf("record %d: offset %d, %q", i, m.Offset, m.Data)
		}
	}
}

// A subscription starts at the requested position and delivers records in order, at consecutive offsets.
func TestSubscribeStarts(t *testing.T) { forEachTransport(t, testSubscribeStarts) }

func testSubscribeStarts(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	c := b.dial()
	ctx := within(t)
	fill(t, c, "orders", 20)
	b.trim("orders", 0, 5)

	earliest, err := c.Subscribe(ctx, "orders", FromEarliest())
	check(t, err)
	take(t, earliest, 5, 15)
	check(t, earliest.Close())

	middle, err := c.Subscribe(ctx, "orders", Shard(0), FromOffset(12), QueueCapacity(100))
	check(t, err)
	take(t, middle, 12, 8)
	if p := middle.Positions(); len(p) != 1 || p[0] != 20 {
		t.Fatalf("positions %v", p)
	}

	latest, err := c.Subscribe(ctx, "orders")
	check(t, err)
	for i := range 5 {
		_, err := c.Publish(ctx, "orders", fmt.Appendf(nil, "r%d", 20+i))
		check(t, err)
	}
	take(t, latest, 20, 5)
	take(t, middle, 20, 5)
}

func TestMessageDetails(t *testing.T) {
	for _, detailed := range []bool{false, true} {
		b := newFakeBroker(t)
		b.stream("orders", 1)
		if detailed {
			b.set(func() { b.flags |= wire.FlagEventTimestamps | wire.FlagEventPublisher })
		}
		c := b.dial()
		fill(t, c, "orders", 2)
		sub, err := c.Subscribe(within(t), "orders", FromEarliest(), WithDetails())
		check(t, err)
		for i := range 2 {
			m, err := sub.Next(within(t))
			check(t, err)
			var at time.Time
			by := ""
			if detailed {
				at, by = time.UnixMicro(fakeTime+int64(i)), fakePublisherName
			}
			if string(m.Data) != fmt.Sprint("r", i) || !m.Time.Equal(at) || m.Publisher != by {
				t.Errorf("detailed=%v: %q at %v by %q, want %v by %q", detailed, m.Data, m.Time, m.Publisher, at, by)
			}
		}
	}
}

// Subscribing at an unavailable offset fails with a CursorError.
func TestSubscribeBadOffset(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	c := b.dial()
	ctx := within(t)
	fill(t, c, "orders", 10)
	b.trim("orders", 0, 4)
	for _, tt := range []struct {
		offset   Offset
		expected CursorError
	}{
		{1, CursorError{Op: "subscribe", Stream: "orders", Requested: 1, Available: 4}},
		{11, CursorError{Op: "subscribe", Stream: "orders", Requested: 11, Available: 10, InFuture: true}},
	} {
		_, err := c.Subscribe(ctx, "orders", FromOffset(tt.offset))
		var cursor *CursorError
		if !errors.As(err, &cursor) || *cursor != tt.expected {
			t.Errorf("offset %d: %v", tt.offset, err)
		}
	}
}

func TestSubscribeRejected(t *testing.T) { forEachTransport(t, testSubscribeRejected) }

func testSubscribeRejected(t *testing.T, b *fakeBroker) {
	b.stream("orders", 4)
	c := b.dial()
	ctx := within(t)
	if _, err := c.Subscribe(ctx, "nowhere"); !errors.Is(err, ErrNotFound) {
		t.Errorf("unknown stream: %v", err)
	}
	if _, err := c.Subscribe(ctx, "orders", FromOffset(3)); !errors.Is(err, ErrInvalid) {
		t.Errorf("an offset for four shards: %v", err)
	}
	if _, err := c.Subscribe(ctx, "orders", Shard(4)); !errors.Is(err, ErrInvalid) {
		t.Errorf("shard 4 of 4: %v", err)
	}
	if _, err := c.Subscribe(ctx, "orders", QueueCapacity(0)); !errors.Is(err, ErrInvalid) {
		t.Errorf("queue of 0: %v", err)
	}
	// If one shard is rejected, the whole Subscribe fails.
	b.mu.Lock()
	b.onRequest = func(m wire.Message) wire.Message {
		if s, ok := m.(*wire.Subscribe); ok && s.Shard == 2 {
			return newErrorResponse(wire.CodeForbidden, "not this one")
		}
		return nil
	}
	b.mu.Unlock()
	if _, err := c.Subscribe(ctx, "orders"); !errors.Is(err, ErrForbidden) {
		t.Errorf("a refused shard: %v", err)
	}
}

// A subscription delivers the records of every shard and can be resumed at a position per shard.
func TestSubscribeAllShards(t *testing.T) { forEachTransport(t, testSubscribeAllShards) }

func testSubscribeAllShards(t *testing.T, b *fakeBroker) {
	b.stream("orders", 8)
	c := b.dial()
	ctx := within(t)
	if info, err := c.StreamInfo(ctx, "orders"); err != nil || info.Shards != 8 {
		t.Fatalf("%+v, %v", info, err)
	}
	if info, err := c.StreamInfo(ctx, "nowhere"); !errors.Is(err, ErrNotFound) || info.Shards != 0 {
		t.Fatalf("an unknown stream: %+v, %v", info, err)
	}
	sub, err := c.Subscribe(ctx, "orders", FromEarliest())
	check(t, err)
	const total = 400
	want := make(map[string]int)
	for i := range total {
		key := fmt.Sprintf("k%d", i%40)
		_, err := c.Publish(ctx, "orders", fmt.Appendf(nil, "%s/%d", key, i), Key(key))
		check(t, err)
		want[fmt.Sprintf("%s/%d", key, i)]++
	}
	next := make(map[uint32]Offset)
	for i := range total / 2 {
		readOne(t, ctx, sub, next, want, i)
	}
	positions := sub.Positions()
	for shard, offset := range next {
		if positions[shard] != offset {
			t.Fatalf("shard %d: position %d, want %d", shard, positions[shard], offset)
		}
	}
	check(t, sub.Close())
	again, err := c.Subscribe(ctx, "orders", FromOffsets(positions))
	check(t, err)
	for i := range total / 2 {
		readOne(t, ctx, again, next, want, i)
	}
	if len(want) != 0 {
		t.Fatalf("%d records were not delivered", len(want))
	}
}

func readOne(t *testing.T, ctx context.Context, sub *Subscription, next map[uint32]Offset, want map[string]int, i int) {
	t.Helper()
	m, err := sub.Next(ctx)
	check(t, err)
	if m.Offset != next[m.Shard] {
		t.Fatalf("record %d: shard %d has offset %d, want %d", i, m.Shard, m.Offset, next[m.Shard])
	}
	next[m.Shard]++
	if want[string(m.Data)] != 1 {
		t.Fatalf("record %q was not due", m.Data)
	}
	delete(want, string(m.Data))
}

// Later reads do not overwrite a returned Msg.
func TestMessagesAreNotOverwritten(t *testing.T) { forEachTransport(t, testMessagesAreNotOverwritten) }

func testMessagesAreNotOverwritten(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	c := b.dial()
	ctx := within(t)
	p, err := c.Publisher("orders")
	check(t, err)
	const n = 3000
	for i := range n {
		p.PublishAsync(ctx, bytes.Repeat([]byte{byte(i)}, 1+i%700), nil)
	}
	p.PublishAsync(ctx, bytes.Repeat([]byte{9}, 2<<20), nil)
	check(t, p.Flush(ctx))
	sub, err := c.Subscribe(ctx, "orders", FromEarliest())
	check(t, err)
	var kept [][]byte
	for range n {
		m, err := sub.Next(ctx)
		check(t, err)
		kept = append(kept, m.Data)
	}
	m, err := sub.Next(ctx)
	check(t, err)
	if !bytes.Equal(m.Data, bytes.Repeat([]byte{9}, 2<<20)) {
		t.Fatal("the large record differs")
	}
	for i, data := range kept {
		if !bytes.Equal(data, bytes.Repeat([]byte{byte(i)}, 1+i%700)) {
			t.Fatalf("record %d has changed", i)
		}
		_ = append(data, 1, 2, 3) // must not overwrite the next record
	}
	for i, data := range kept {
		if !bytes.Equal(data, bytes.Repeat([]byte{byte(i)}, 1+i%700)) {
			t.Fatalf("record %d was overwritten by an append to another", i)
		}
	}
}

func TestNextBatch(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	c := b.dial()
	ctx := within(t)
	p, err := c.Publisher("orders")
	check(t, err)
	const n = 20000
	for i := range n {
		p.PublishAsync(ctx, fmt.Appendf(nil, "r%d", i), nil)
	}
	check(t, p.Flush(ctx))
	sub, err := c.Subscribe(ctx, "orders", FromEarliest())
	check(t, err)
	m, err := sub.Next(ctx) // Next and NextBatch can be mixed
	check(t, err)
	next := m.Offset + 1
	for next < n {
		batch, err := sub.NextBatch(ctx)
		check(t, err)
		if batch.Offset != next || batch.Count == 0 {
			t.Fatalf("batch of %d at %d, want %d", batch.Count, batch.Offset, next)
		}
		count := 0
		for offset, data := range batch.All() {
			if string(data) != fmt.Sprintf("r%d", offset) || offset != next {
				t.Fatalf("offset %d holds %q", offset, data)
			}
			next++
			count++
		}
		if count != batch.Count {
			t.Fatalf("%d records in a batch of %d", count, batch.Count)
		}
		batch.Release()
	}
}

func TestGap(t *testing.T) { forEachTransport(t, testGap) }

func testGap(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	c := b.dial()
	ctx := within(t)
	fill(t, c, "orders", 4)
	sub, err := c.Subscribe(ctx, "orders", FromEarliest())
	check(t, err)
	take(t, sub, 0, 4)
	// Records 4 to 9 are published and trimmed before they are delivered.
	b.mu.Lock()
	s := b.streams["orders"].shards[0]
	s.base, s.records = 10, nil
	b.mu.Unlock()
	_, err = c.Publish(ctx, "orders", []byte("r10"))
	check(t, err)
	_, err = sub.Next(ctx)
	var gap *GapError
	if !errors.As(err, &gap) || *gap != (GapError{Stream: "orders", From: 4, To: 10}) {
		t.Fatalf("%v", err)
	}
	take(t, sub, 10, 1)
}

// Deleting a stream ends its subscriptions with ErrStreamDeleted.
func TestStreamDeleted(t *testing.T) { forEachTransport(t, testStreamDeleted) }

func testStreamDeleted(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	c := b.dial()
	ctx := within(t)
	fill(t, c, "orders", 3)
	sub, err := c.Subscribe(ctx, "orders", FromEarliest())
	check(t, err)
	take(t, sub, 0, 3)
	b.delete("orders")
	for range 2 {
		if _, err := sub.Next(ctx); !errors.Is(err, ErrStreamDeleted) {
			t.Fatalf("%v", err)
		}
	}
}

func TestAll(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	c := b.dial()
	fill(t, c, "orders", 10)
	sub, err := c.Subscribe(within(t), "orders", FromEarliest())
	check(t, err)
	ctx, cancel := context.WithCancel(within(t))
	defer cancel()
	var got []Offset
	for m, err := range sub.All(ctx) {
		if err != nil {
			if !errors.Is(err, context.Canceled) {
				t.Errorf("it ended with %v", err)
			}
			continue // the iteration must end here
		}
		if got = append(got, m.Offset); len(got) == 10 {
			cancel()
		}
	}
	if !slices.Equal(got, []Offset{0, 1, 2, 3, 4, 5, 6, 7, 8, 9}) {
		t.Fatalf("%v", got)
	}
}

// An interrupted subscription resumes at the next offset.
func TestSubscriptionResumes(t *testing.T) { forEachTransportInBubble(t, testSubscriptionResumes) }

func testSubscriptionResumes(t *testing.T, b *fakeBroker) {
	b.stream("orders", 4)
	c := b.dial(WithTuning(Tuning{Backoff: 1e6}))
	ctx := within(t)
	sub, err := c.Subscribe(ctx, "orders", FromEarliest())
	check(t, err)
	next := make(map[uint32]Offset)
	want := make(map[string]int)
	for epoch := range 5 {
		for i := range 40 {
			key := fmt.Sprintf("k%d", i)
			data := fmt.Sprintf("%d/%d", epoch, i)
			_, err := c.Publish(ctx, "orders", []byte(data), Key(key), AtLeastOnce())
			check(t, err)
			want[data]++
		}
		for i := range 20 {
			readOne(t, ctx, sub, next, want, i)
		}
		b.dropConnections()
		for i := range 20 {
			readOne(t, ctx, sub, next, want, i)
		}
	}
	if len(want) != 0 {
		t.Fatalf("%d records missing", len(want))
	}
}

// Records that were deleted before a subscription resumes are reported as a gap, and the
// subscription continues.
func TestSubscriptionResumesAfterAGap(t *testing.T) {
	forEachTransportInBubble(t, testSubscriptionResumesAfterAGap)
}

func testSubscriptionResumesAfterAGap(t *testing.T, b *fakeBroker) {
	b.stream("orders", 1)
	c := b.dial(WithTuning(Tuning{Backoff: 1e6}))
	ctx := within(t)
	fill(t, c, "orders", 10)
	sub, err := c.Subscribe(ctx, "orders", FromEarliest())
	check(t, err)
	take(t, sub, 0, 10)
	b.mu.Lock()
	s := b.streams["orders"].shards[0]
	s.base, s.records = 14, [][]byte{[]byte("r14")}
	b.mu.Unlock()
	b.dropConnections()
	_, err = sub.Next(ctx)
	var gap *GapError
	if !errors.As(err, &gap) || *gap != (GapError{Stream: "orders", From: 10, To: 14}) {
		t.Fatalf("%v", err)
	}
	take(t, sub, 14, 1)
}

// Closing a subscription ends it with ErrClosed, and closing it again is harmless.
func TestSubscriptionClose(t *testing.T) { forEachTransport(t, testSubscriptionClose) }

func testSubscriptionClose(t *testing.T, b *fakeBroker) {
	b.stream("orders", 3)
	c := b.dial()
	sub, err := c.Subscribe(within(t), "orders")
	check(t, err)
	result := make(chan error, 1)
	go func() {
		_, err := sub.Next(context.Background())
		result <- err
	}()
	check(t, sub.Close())
	check(t, sub.Close())
	if err := <-result; !errors.Is(err, ErrClosed) {
		t.Fatalf("%v", err)
	}
	for _, err := range sub.All(context.Background()) {
		if !errors.Is(err, ErrClosed) {
			t.Fatalf("after Close: %v", err)
		}
	}
}

func TestEventStreamEnds(t *testing.T) {
	for name, tt := range map[string]struct {
		last wire.Message
		is   error
	}{
		"revoked": {newErrorResponse(wire.CodeRevoked, "credential revoked"), ErrUnauthenticated},
		"deleted": {&wire.StreamDeleted{}, ErrStreamDeleted},
		"lagged":  {&wire.SubscriptionLagged{}, nil},
		"moved":   {&wire.ShardMoved{}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			c := newClient(defaultConfig(sockets.OS))
			x := &shardSubscription{sub: &Subscription{client: c, target: c.getStreamState("default", "orders"), stream: "orders"}}
			x.sub.shards = []*shardSubscription{x}
			f := feedFrom(x.sub, bytes.NewReader(wire.AppendMessage(nil, tt.last)))
			f.shards[0] = x
			check(t, f.fillBuffer())
			check(t, f.parseBuffered(new(eventBatch)))
			cause := cmp.Or(x.endCause, f.endReason)
			end := c.waitForRetry(within(t), new(retryState), retryResume, "subscribe", "orders", cause)
			if !errors.Is(end, tt.is) {
				t.Fatalf("%v", end)
			}
		})
	}
}

// The streams of a pattern share a subscription stream, so the end of one stream must not affect another.
func TestInterleavedEndsKeepTheirCauses(t *testing.T) {
	s := &Subscription{client: newClient(defaultConfig(sockets.OS))}
	forbidden := wire.Error{Code: wire.CodeForbidden, Retry: RetryFatal, HasCode: true}
	var frames []byte
	for _, m := range []wire.Message{
		&wire.SubscriptionLagged{SubscriptionID: 0}, &wire.StreamDeleted{SubscriptionID: 1},
		&wire.SubscriptionEnded{SubscriptionID: 0}, &wire.SubscriptionEnded{SubscriptionID: 2, Cause: forbidden},
		&wire.SubscriptionEnded{SubscriptionID: 1},
	} {
		frames = wire.AppendMessage(frames, m)
	}
	f := feedFrom(s, bytes.NewReader(frames))
	shards := []*shardSubscription{{sub: s}, {sub: s}, {sub: s}}
	for id, x := range shards {
		f.shards[uint64(id)] = x
	}
	check(t, f.fillBuffer())
	check(t, f.parseBuffered(new(eventBatch)))
	for id, want := range []error{errLagged, ErrStreamDeleted, ErrForbidden} {
		if got := shards[id].endCause; !errors.Is(got, want) {
			t.Errorf("subscription %d ended with %v, want %v", id, got, want)
		}
	}
}

func TestGapErrorDescribesTheLoss(t *testing.T) {
	for gap, want := range map[GapError]string{
		{Stream: "s", Shard: 2, From: 4, To: 10}: `client: subscribe "s": shard 2: 6 records missed, offsets 4 to 9`,
		{Stream: "s", From: 4, To: 1 << 48}: `client: subscribe "s": shard 0: the broker lost the shard's log, ` +
			"including all records from offset 4; the shard resumes at offset 281474976710656",
		{Stream: "s", To: 10, op: watchOp}: "client: " + watchOp + ` "s": shard 0: ` +
			"changes before version 10 may have been missed; the current values follow",
	} {
		if got := gap.Error(); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

// The broker's position can lie beyond records that retention has deleted. Resuming there would hide the gap.
func TestEndedShardResumesAfterItsLastRecord(t *testing.T) {
	for _, m := range []wire.Message{
		&wire.ShardMoved{ResumeFrom: 9, HasResumeFrom: true}, &wire.SubscriptionLagged{ResumeFrom: 9},
	} {
		s := &Subscription{client: newClient(defaultConfig(sockets.OS))}
		f := feedFrom(s, bytes.NewReader(wire.AppendMessage(nil, m)))
		f.shards[0] = &shardSubscription{sub: s, nextOffset: 5}
		check(t, f.fillBuffer())
		check(t, f.parseBuffered(new(eventBatch)))
		if got := f.shards[0].nextOffset; got != 5 {
			t.Errorf("after %s, the shard resumes at offset %d, want 5", m.MessageType(), got)
		}
	}
}
