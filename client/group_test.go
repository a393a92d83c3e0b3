package client_test

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"felix/broker"
	"felix/client"
	"felix/client/clienttest"
	"felix/netio/memnet"
)

func group(t *testing.T, c *client.Client, opts ...client.GroupOption) *client.Group {
	t.Helper()
	g, err := c.Group("jobs", "workers", opts...)
	check(t, err)
	t.Cleanup(func() { g.Close() })
	return g
}

// claim returns the next n records of a consumer.
func claim(t *testing.T, ctx context.Context, g *client.Group, n int) (claims []client.Claim) {
	t.Helper()
	for m, err := range g.Messages(ctx) {
		check(t, err)
		if claims = append(claims, m); len(claims) == n {
			break
		}
	}
	return claims
}

// wantNoRecord fails the test if the consumer receives a record within d.
func wantNoRecord(t *testing.T, g *client.Group, d time.Duration) {
	t.Helper()
	ctx, cancel := context.WithTimeout(within(t), d)
	defer cancel()
	for m, err := range g.Messages(ctx) {
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("shard %d, offset %d, attempt %d, %v; it is to get nothing", m.Shard, m.Offset, m.Attempts, err)
		}
		return
	}
}

// groupTotals returns the group's progress, summed over all shards.
func groupTotals(t *testing.T, ctx context.Context, g *client.Group) (sum client.GroupInfo) {
	t.Helper()
	shards, err := g.Describe(ctx)
	check(t, err)
	for _, s := range shards {
		sum.Committed += s.Committed
		sum.Tail += s.Tail
		sum.InFlight += s.InFlight
		sum.AwaitingRedelivery += s.AwaitingRedelivery
		sum.DeadLetters += s.DeadLetters
	}
	return sum
}

// Each record goes to one consumer, even if some are nacked, and acknowledged records are not
// redelivered.
func TestGroupSharesRecords(t *testing.T) {
	t.Parallel()
	forEachTransport(t, testGroupSharesRecords)
}

func testGroupSharesRecords(t *testing.T, transport client.Option) {
	for _, shards := range []int{1, 3} {
		memnet.Run(t, fmt.Sprint(shards), func(t *testing.T) {
			b := clienttest.Run(t, cores(2))
			durable(t, b, "jobs", shards)
			ctx := within(t)
			const records = 2000
			var mu sync.Mutex
			worked := make(map[string]int)
			all, done := context.WithCancel(ctx)
			defer done()
			var wg sync.WaitGroup
			for worker := range 4 {
				g := group(t, b.Client(transport), client.Prefetch(1+20*worker))
				wg.Go(func() {
					for m, err := range g.Messages(all) {
						if err == nil && m.Offset%50 == 7 && m.Attempts == 1 {
							err = g.Nack(ctx, m, 0)
						} else if err == nil {
							if err = g.Ack(ctx, m); err == nil {
								mu.Lock()
								if worked[string(m.Data)]++; len(worked) == records {
									done()
								}
								mu.Unlock()
							}
						}
						if err != nil {
							if all.Err() == nil {
								t.Error(err)
							}
							return
						}
					}
				})
			}
			publisher := b.Client(transport)
			for i := range records / 10 {
				var batch [][]byte
				for j := range 10 {
					batch = append(batch, fmt.Appendf(nil, "job %d", 10*i+j))
				}
				_, err := publisher.PublishBatch(ctx, "jobs", client.Records(batch...))
				check(t, err)
			}
			wg.Wait()
			for job, n := range worked {
				if n != 1 {
					t.Errorf("%s was acked %d times", job, n)
				}
			}
			g := group(t, publisher)
			if got := groupTotals(t, ctx, g); got != (client.GroupInfo{Committed: records, Tail: records}) {
				t.Errorf("at the end %+v", got)
			}
		})
	}
}

// A nacked record is redelivered after its delay, with its attempt count increased.
func TestGroupRedelivers(t *testing.T) {
	t.Parallel()
	forEachTransportInBubble(t, testGroupRedelivers)
}

func testGroupRedelivers(t *testing.T, transport client.Option) {
	b := clienttest.Run(t)
	durable(t, b, "jobs", 1)
	c, ctx := b.Client(transport), within(t)
	_, err := c.Publish(ctx, "jobs", []byte("tea"))
	check(t, err)
	g := group(t, c)
	m := claim(t, ctx, g, 1)[0]
	if m.Attempts != 1 || string(m.Data) != "tea" || m.Offset != 0 || m.Time.IsZero() {
		t.Fatalf("%+v", m)
	}
	check(t, g.Nack(ctx, m, 0))
	again := claim(t, ctx, g, 1)[0]
	if again.Attempts != 2 {
		t.Errorf("attempt %d after a nack", again.Attempts)
	}
	if err := g.Ack(ctx, m); !errors.Is(err, client.ErrStaleClaim) {
		t.Errorf("an ack of the first delivery: %v", err)
	}
	start := time.Now()
	check(t, g.Nack(ctx, again, 300*time.Millisecond))
	last := claim(t, ctx, g, 1)[0]
	if waited := memnet.Since(start); last.Attempts != 3 || waited != 300*time.Millisecond {
		t.Errorf("attempt %d after %v", last.Attempts, waited)
	}
	check(t, g.Ack(ctx, last))
	check(t, g.Ack(ctx, last)) // repeated, as after a lost response
	if got := groupTotals(t, ctx, g); got != (client.GroupInfo{Committed: 1, Tail: 1}) {
		t.Errorf("at the end %+v", got)
	}
}

// Dead letters can be listed and redriven.
func TestGroupDeadLetters(t *testing.T) { forEachTransport(t, testGroupDeadLetters) }

func testGroupDeadLetters(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	durable(t, b, "jobs", 2)
	c, ctx := b.Client(transport), within(t)
	for shard := range uint32(2) {
		_, err := c.PublishBatch(ctx, "jobs", client.Records([]byte("bad"), []byte("worse")), client.ToShard(shard))
		check(t, err)
	}
	g := group(t, c)
	for _, m := range claim(t, ctx, g, 4) {
		check(t, g.DeadLetter(ctx, m))
	}
	letters, err := g.DeadLetters(ctx)
	check(t, err)
	page, err := c.ReadPage(ctx, "jobs", 0, 0, client.ReadOptions{})
	check(t, err)
	in := page.Incarnation
	want := []client.DeadLetter{{0, 0, in}, {0, 1, in}, {1, 0, in}, {1, 1, in}}
	if !slices.Equal(letters, want) {
		t.Fatalf("dead letters %v, want %v", letters, want)
	}
	check(t, g.Discard(ctx, letters[:2]...))
	check(t, g.Redrive(ctx, letters[2]))
	if m := claim(t, ctx, g, 1)[0]; m.Attempts != 1 || m.Shard != 1 || m.Offset != 0 {
		t.Errorf("after redrive %+v", m)
	}
	left, err := g.DeadLetters(ctx)
	check(t, err)
	if !slices.Equal(left, letters[3:]) {
		t.Errorf("dead letters %v are left, want %v", left, letters[3:])
	}
}

// A consumer holds at most Prefetch records over all shards, and Close releases them.
func TestGroupClose(t *testing.T) {
	t.Parallel()
	forEachTransportInBubble(t, testGroupClose)
}

func testGroupClose(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	durable(t, b, "jobs", 4)
	ctx := within(t)
	publisher := b.Client(transport)
	for shard := range uint32(4) {
		_, err := publisher.PublishBatch(ctx, "jobs", client.Records([]byte("a"), []byte("b"), []byte("c")),
			client.ToShard(shard))
		check(t, err)
	}
	first, second := group(t, b.Client(transport), client.Prefetch(5)), group(t, b.Client(transport))
	held := claim(t, ctx, first, 5)
	wantNoRecord(t, first, time.Second)
	if got := groupTotals(t, ctx, second); got.InFlight != 5 {
		t.Errorf("%d records are in flight, want 5", got.InFlight)
	}
	others := claim(t, ctx, second, 7)
	check(t, first.Close())
	check(t, first.Close())
	for range first.Messages(ctx) {
		break
	}
	key := func(m client.Claim) client.DeadLetter { return client.DeadLetter{Shard: m.Shard, Offset: m.Offset} }
	back := make(map[client.DeadLetter]int)
	for _, m := range claim(t, ctx, second, 5) {
		back[key(m)] = m.Attempts
		others = append(others, m)
	}
	want := make(map[client.DeadLetter]int)
	for _, m := range held {
		want[key(m)] = 2
	}
	if !maps.Equal(back, want) {
		t.Errorf("%v came back, want %v", back, want)
	}
	check(t, second.Ack(ctx, others...))
	if got := groupTotals(t, ctx, second); got != (client.GroupInfo{Committed: 12, Tail: 12}) {
		t.Errorf("at the end %+v", got)
	}
}

// A live consumer keeps a record for longer than the visibility timeout. A dead consumer loses it
// after the timeout.
func TestGroupExtends(t *testing.T) {
	t.Parallel()
	forEachTransportInBubble(t, testGroupExtends)
}

func testGroupExtends(t *testing.T, transport client.Option) {
	b := clienttest.Run(t)
	durable(t, b, "jobs", 1)
	ctx := within(t)
	dying := b.Client(transport)
	_, err := dying.Publish(ctx, "jobs", []byte("long"))
	check(t, err)
	first, second := group(t, dying, client.Visibility(time.Second)), group(t, b.Client(transport))
	claim(t, ctx, first, 1)
	wantNoRecord(t, second, 20*time.Second)
	check(t, dying.Close())
	if m := claim(t, ctx, second, 1)[0]; m.Attempts != 2 {
		t.Errorf("attempt %d", m.Attempts)
	}
}

// Create sets a group's start position, and Seek moves it.
func TestGroupPosition(t *testing.T) {
	b := clienttest.Run(t, cores(2))
	durable(t, b, "jobs", 2)
	c, ctx := b.Client(), within(t)
	start := time.Now()
	for shard := range uint32(2) {
		_, err := c.PublishBatch(ctx, "jobs", client.Records([]byte("a"), []byte("b"), []byte("c")),
			client.ToShard(shard))
		check(t, err)
	}
	g := group(t, c)
	committed := func() (at [2]client.Offset) {
		t.Helper()
		shards, err := g.Describe(ctx)
		check(t, err)
		for _, s := range shards {
			at[s.Shard] = s.Committed
		}
		return at
	}
	for _, test := range []struct {
		move func(context.Context, ...client.SeekOption) error
		to   []client.SeekOption
		want [2]client.Offset
	}{
		{g.Create, []client.SeekOption{client.FromLatest()}, [2]client.Offset{3, 3}},
		{g.Create, []client.SeekOption{client.FromEarliest()}, [2]client.Offset{3, 3}},
		{g.Seek, []client.SeekOption{client.FromEarliest()}, [2]client.Offset{0, 0}},
		{g.Seek, []client.SeekOption{client.FromOffset(2), client.Shard(1)}, [2]client.Offset{0, 2}},
		{g.Seek, []client.SeekOption{client.FromOffsets(map[uint32]client.Offset{0: 1})}, [2]client.Offset{1, 2}},
		{g.Seek, []client.SeekOption{client.FromLatest(), client.FromOffsets(map[uint32]client.Offset{0: 1})},
			[2]client.Offset{1, 3}},
		{g.Seek, []client.SeekOption{client.FromTime(start.Add(-time.Minute))}, [2]client.Offset{0, 0}},
		{g.Seek, []client.SeekOption{client.FromTime(time.Now().Add(time.Hour))}, [2]client.Offset{3, 3}},
	} {
		check(t, test.move(ctx, test.to...))
		if got := committed(); got != test.want {
			t.Errorf("at %v, want %v", got, test.want)
		}
	}
	for _, wrong := range [][]client.SeekOption{nil, {client.FromOffset(0)}, {client.FromOffset(9), client.Shard(0)}} {
		if err := g.Seek(ctx, wrong...); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("a bad seek: %v", err)
		}
	}
	if got := committed(); got != [2]client.Offset{3, 3} {
		t.Errorf("bad seeks have moved the group to %v", got)
	}
	check(t, g.Delete(ctx))
	if err := g.Delete(ctx); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("deleted twice: %v", err)
	}
}

func TestGroupRejectsInvalidArguments(t *testing.T) {
	b := clienttest.Run(t)
	b.Stream("memory", 1)
	c, ctx := b.Client(), within(t)
	for _, opts := range [][]client.GroupOption{{client.Prefetch(0)}, {client.Prefetch(10_001)}, {client.Visibility(time.Millisecond)}} {
		if _, err := c.Group("jobs", "workers", opts...); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("bad option: %v", err)
		}
	}
	if _, err := c.Group("jobs", "not a name"); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("bad name: %v", err)
	}
	g, err := c.Group("memory", "workers")
	check(t, err)
	defer g.Close()
	for _, err := range g.Messages(ctx) {
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("a group on a stream in memory: %v", err)
		}
		break
	}
	check(t, g.Close())
	for _, err := range g.Messages(ctx) {
		if !errors.Is(err, client.ErrInvalid) && !errors.Is(err, client.ErrClosed) {
			t.Errorf("after Close: %v", err)
		}
		break
	}
}

// A waiting consumer immediately receives a new record from any shard, even with a small prefetch.
func TestGroupWakes(t *testing.T) { forEachTransportInBubble(t, testGroupWakes) }

func testGroupWakes(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	durable(t, b, "jobs", 3)
	c, ctx := b.Client(transport), within(t)
	var consumers []*client.Group
	for range 3 {
		g := group(t, b.Client(transport), client.Prefetch(1))
		consumers = append(consumers, g)
		wantNoRecord(t, g, time.Second)
	}
	for i := range uint32(30) {
		_, err := c.Publish(ctx, "jobs", []byte{byte(i)}, client.ToShard(i%3))
		check(t, err)
		published := time.Now()
		got := make(chan client.Claim)
		one, done := context.WithCancel(ctx)
		var wg sync.WaitGroup
		for _, g := range consumers {
			wg.Go(func() {
				for m, err := range g.Messages(one) {
					if err != nil {
						return
					}
					if err := g.Ack(ctx, m); err != nil {
						t.Error(err)
					}
					got <- m
				}
			})
		}
		select {
		case m := <-got:
			memnet.CheckElapsed(t, "the record arrived", published, 0)
			if m.Data[0] != byte(i) || m.Attempts != 1 {
				t.Errorf("record %d, attempt %d, want %d", m.Data[0], m.Attempts, i)
			}
		case <-time.After(10 * time.Second):
			t.Errorf("record %d did not come", i)
		}
		done()
		wg.Wait()
	}
}

// Waiting consumers share new records, and a consumer with Prefetch(1) holds one record regardless
// of the shard count.
func TestGroupIsFair(t *testing.T) { forEachTransportInBubble(t, testGroupIsFair) }

func testGroupIsFair(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, cores(2))
	durable(t, b, "jobs", 3)
	c, ctx := b.Client(transport), within(t)
	first := group(t, c, client.Prefetch(20))
	second, single := group(t, b.Client(transport)), group(t, b.Client(transport), client.Prefetch(1))

	// Each consumer first receives records, which proves that it has connected.
	_, err := c.PublishBatch(ctx, "jobs", make([]client.BatchRecord, 21), client.ToShard(1))
	check(t, err)
	held := claim(t, ctx, first, 20)
	check(t, second.Ack(ctx, claim(t, ctx, second, 1)...))
	check(t, first.Ack(ctx, held...))

	wantNoRecord(t, first, time.Second)
	wantNoRecord(t, second, time.Second)
	_, err = c.PublishBatch(ctx, "jobs", make([]client.BatchRecord, 20), client.ToShard(1))
	check(t, err)
	check(t, first.Ack(ctx, claim(t, ctx, first, 10)...))
	check(t, second.Ack(ctx, claim(t, ctx, second, 10)...))
	check(t, first.Close())
	check(t, second.Close())
	for shard := range uint32(3) {
		_, err := c.PublishBatch(ctx, "jobs", make([]client.BatchRecord, 3), client.ToShard(shard))
		check(t, err)
	}
	for range 9 {
		m := claim(t, ctx, single, 1)[0]
		wantNoRecord(t, single, time.Second)
		if got := groupTotals(t, ctx, single); got.InFlight != 1 {
			t.Errorf("%d records are in flight, want 1", got.InFlight)
		}
		check(t, single.Ack(ctx, m))
	}
}

// The last attempt of a record, which may crash its consumer, is delivered alone to a consumer that
// holds no other record.
func TestGroupIsolatesLastAttempt(t *testing.T) {
	forEachTransportInBubble(t, testGroupIsolatesLastAttempt)
}

func testGroupIsolatesLastAttempt(t *testing.T, transport client.Option) {
	b := clienttest.Run(t, func(c *broker.Config) {
		c.Groups.MaxAttempts = 3
		c.Groups.MaxInFlight = 4 // no new record replaces a record that is ready for its retry
	})
	durable(t, b, "jobs", 1)
	c, ctx := b.Client(transport), within(t)
	_, err := c.PublishBatch(ctx, "jobs", make([]client.BatchRecord, 4))
	check(t, err)
	g := group(t, c, client.Prefetch(4))
	claims := claim(t, ctx, g, 4)
	check(t, g.Nack(ctx, claims[0], time.Millisecond))
	again := claim(t, ctx, g, 1)[0]
	if again.Offset != 0 || again.Attempts != 2 {
		t.Fatalf("%+v", again)
	}
	check(t, g.Nack(ctx, again, time.Millisecond))
	memnet.Advance(time.Millisecond)
	if got := groupTotals(t, ctx, g); got.AwaitingRedelivery != 1 {
		t.Fatalf("after the delay of the nack: %+v", got)
	}
	_, err = c.PublishBatch(ctx, "jobs", make([]client.BatchRecord, 8))
	check(t, err)
	wantNoRecord(t, g, time.Second) // the consumer must first finish its other records
	check(t, g.Ack(ctx, claims[1:]...))
	poison := claim(t, ctx, g, 1)[0]
	if poison.Offset != 0 || poison.Attempts != 3 {
		t.Fatalf("%+v", poison)
	}
	wantNoRecord(t, g, time.Second)
	if got := groupTotals(t, ctx, g); got.InFlight != 1 {
		t.Errorf("the poison is one of %d records in flight", got.InFlight)
	}
	check(t, g.Nack(ctx, poison, 0))
	check(t, g.Ack(ctx, claim(t, ctx, g, 4)...))
	check(t, g.Ack(ctx, claim(t, ctx, g, 4)...))
	if got := groupTotals(t, ctx, g); got != (client.GroupInfo{Committed: 12, Tail: 12, DeadLetters: 1}) {
		t.Errorf("at the end %+v", got)
	}
}

// A fast consumer stays with a shard that has a backlog, but serves the other shards before that backlog ends.
func TestShardsTakeTurns(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		const shards, recordsPerShard, prefetch = 3, 2500, 50
		b := clienttest.Run(t, cores(2))
		durable(t, b, "jobs", shards)
		ctx := within(t)
		c := b.Client()
		for shard := range uint32(shards) {
			_, err := c.PublishBatch(ctx, "jobs",
				client.Records(slices.Repeat([][]byte{[]byte("job")}, recordsPerShard)...),
				client.ToShard(shard))
			check(t, err)
		}
		g := group(t, c, client.Prefetch(prefetch))
		var order []uint32
		for len(order) < shards*recordsPerShard {
			claims := claim(t, ctx, g, prefetch)
			for _, m := range claims {
				order = append(order, m.Shard)
			}
			check(t, g.Ack(ctx, claims...))
		}
		turns := slices.Compact(order)
		if len(turns) < 2*shards || len(turns) > 6*shards {
			t.Errorf("the turns went to the shards %v, want about three turns for each shard", turns)
		}
	})
}
