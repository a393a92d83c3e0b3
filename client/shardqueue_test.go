package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// Despite failures of connections, streams and frames, every publish is stored once and in order,
// and its ack has the right offset.
func TestPublishThroughFailures(t *testing.T) { memnet.Test(t, testPublishThroughFailures) }

func testPublishThroughFailures(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 2)
	var count atomic.Int64
	refuse := make(map[uint32]int)
	b.setPublishHook(func(p *fakePublish) fakeVerdict {
		n := count.Add(1)
		b.mu.Lock()
		defer b.mu.Unlock()
		if refuse[p.shard] > 0 { // a rejection also fails all frames received after it
			refuse[p.shard]--
			return fakeVerdict{code: wire.CodeOverloaded, retry: wire.RetryAfter}
		}
		switch {
		case n%71 == 0:
			return fakeVerdict{dropConn: true}
		case n%97 == 0:
			return fakeVerdict{reset: true}
		case n%31 == 0:
			return fakeVerdict{code: wire.CodeUnacknowledged, retry: wire.RetryOutcomeUnknown}
		case n%23 == 0:
			refuse[p.shard] = 3
		}
		return fakeVerdict{}
	})
	c := b.dial(WithTuning(Tuning{Backoff: 1e6, MaxBackoff: 5e6, Attempts: 100}))
	ctx := within(t)
	p := newPublisher(t, c)
	const n = 1000
	var under []<-chan outcome
	for i := range n {
		data := append(fmt.Append(nil, i, " "), make([]byte, maxFrameBytes/10)...)
		under = append(under, start(ctx, p, data, Key(fmt.Sprint(i%16))))
	}
	for i, ended := range under {
		o := <-ended
		if o.err != nil {
			t.Fatalf("publish %d: %v", i, o.err)
		}
		var got int
		if fmt.Sscan(b.records("orders", int(o.ack.Shard))[o.ack.Offset], &got); got != i {
			t.Fatalf("publish %d was acknowledged at the place of %d", i, got)
		}
	}
	checkOrder(t, b, 2, n)
	if count.Load() < 100 {
		t.Errorf("%d frames: too few for the failures", count.Load())
	}
}

// A broker that has not stored a producer's first frame reports an unknown producer. The client
// must still retry the frames.
func TestFirstFrameIsRejectedAfterALoss(t *testing.T) {
	memnet.Test(t, testFirstFrameIsRejectedAfterALoss)
}

func testFirstFrameIsRejectedAfterALoss(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	var seconds atomic.Int64 // number of times that the second frame has arrived
	b.setPublishHook(func(p *fakePublish) fakeVerdict {
		if p.Sequence == 0 && seconds.Load() < 2 || p.Sequence == 1 && seconds.Add(1) == 1 {
			return fakeVerdict{code: wire.CodeUnacknowledged, retry: wire.RetryOutcomeUnknown}
		}
		return fakeVerdict{}
	})
	p := newPublisher(t, b.dial(WithTuning(Tuning{Backoff: 1e6, MaxBackoff: 5e6, Attempts: 1000})))
	ctx, whole := within(t), make([]byte, maxFrameBytes)
	for i, ended := range []<-chan outcome{start(ctx, p, whole), start(ctx, p, whole)} {
		if o := <-ended; o.err != nil || o.ack.Offset != Offset(i) {
			t.Errorf("publish %d: %+v", i, o)
		}
	}
}

// blockedWindow fills a publish window of 1 with an unacknowledged frame, so that later publishes
// accumulate in frames until open is called. then decides how those frames are handled; nil stores
// them.
func blockedWindow(t *testing.T, shards int, then func(*fakePublish) fakeVerdict) (b *fakeBroker, c *Client, open func()) {
	t.Helper()
	b = newFakeBroker(t)
	b.set(func() { b.window = 1 })
	b.stream("orders", shards)
	c = b.dial(WithTuning(Tuning{Backoff: 1e6, MaxBackoff: 2e6, PublishStreams: 1}))
	shut, arrived := make(chan struct{}), make(chan struct{})
	b.setPublishHook(func(p *fakePublish) fakeVerdict {
		switch {
		case string(p.Records[record.LengthPrefixBytes:]) == "first":
			close(arrived)
			return fakeVerdict{wait: shut}
		case then == nil:
			return fakeVerdict{}
		}
		return then(p)
	})
	newPublisher(t, c).PublishAsync(within(t), []byte("first"), nil, Ordered())
	<-arrived
	return b, c, func() { close(shut) }
}

// Waiting records are batched into frames in call order, regardless of their keys and the publish
// method.
func TestRecordsShareFrames(t *testing.T) {
	var frames atomic.Int64
	b, c, open := blockedWindow(t, 1, func(p *fakePublish) fakeVerdict { frames.Add(1); return fakeVerdict{} })
	ctx := within(t)
	p := newPublisher(t, c)
	const n = 600
	var under []<-chan outcome
	for i := range n {
		var opts []SendOption
		// The first record has a key, since a frame without attributes cannot take keyed records.
		if i%3 < 2 {
			opts = append(opts, Key(fmt.Sprint("k", i%50)))
		}
		under = append(under, start(ctx, p, fmt.Append(nil, i), opts...))
	}
	large := start(ctx, p, make([]byte, maxFrameBytes))
	open()
	for i, ended := range under {
		if o := <-ended; o.err != nil || o.ack.Offset != Offset(1+i) {
			t.Fatalf("record %d: %+v", i, o)
		}
	}
	check(t, (<-large).err)
	if got := frames.Load(); got != 2 {
		t.Errorf("%d frames, want one for the small records and one for the large", got)
	}
	if got := b.records("orders", 0)[1:]; len(got) != n+1 || got[n-1] != fmt.Sprint(n-1) {
		t.Errorf("%d records are stored", len(got))
	}
}

// Records without a key are distributed round-robin, a batch at a time. With Ordered they go to one
// shard.
func TestKeylessRecordsSpread(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 4)
	c := b.dial()
	ctx := within(t)
	for i := range 40 {
		_, err := c.Publish(ctx, "orders", fmt.Append(nil, i))
		check(t, err)
	}
	for shard := range 4 {
		if got := len(b.records("orders", shard)); got != 10 {
			t.Errorf("shard %d has %d of 40 records", shard, got)
		}
	}
	for range 5 {
		if ack, err := c.Publish(ctx, "orders", []byte("x"), Ordered()); err != nil || ack.Shard != 0 {
			t.Errorf("in order: %+v, %v", ack, err)
		}
	}

	// Records that accumulate while the writer is busy go to the same shard.
	_, c, open := blockedWindow(t, 4, nil)
	p := newPublisher(t, c)
	var under []<-chan outcome
	for i := range 100 {
		under = append(under, start(ctx, p, fmt.Append(nil, i)))
	}
	open()
	shards := make(map[uint32]int)
	for _, ended := range under {
		o := <-ended
		check(t, o.err)
		shards[o.ack.Shard]++
	}
	if len(shards) > 2 {
		t.Errorf("100 records that waited together went to shards %v", shards)
	}
}

// Each delivery guarantee determines the effect of a lost connection on the in-flight frame and on
// later frames.
func TestLostFrames(t *testing.T) {
	for name, tt := range map[string]struct {
		opts    []PublisherOption
		outcome error // result of the in-flight frame
		stored  int   // number of times that it is stored
	}{
		"exactly once":  {nil, nil, 1},
		"at least once": {[]PublisherOption{AtLeastOnce()}, nil, 2},
		"at most once":  {[]PublisherOption{AtMostOnce()}, ErrOutcomeUnknown, 1},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			arrived, lose := make(chan struct{}), make(chan struct{})
			var sent atomic.Bool
			b, c, open := blockedWindow(t, 1, func(p *fakePublish) fakeVerdict {
				if sent.Swap(true) {
					return fakeVerdict{}
				}
				close(arrived)
				return fakeVerdict{wait: lose, dropConn: true}
			})
			ctx := within(t)
			p := newPublisher(t, c, tt.opts...)
			var under []<-chan outcome
			publish := func() {
				for range 20 {
					under = append(under, start(ctx, p, fmt.Append(nil, len(under))))
				}
			}
			publish()
			open()
			<-arrived
			publish()
			close(lose)
			stored := make(map[string]int)
			for i, ended := range under {
				o := <-ended
				if want := tt.outcome; i < 20 && !errors.Is(o.err, want) || i >= 20 && o.err != nil {
					t.Errorf("record %d: %v", i, o.err)
				}
				if o.err == nil {
					if got := b.records("orders", 0)[o.ack.Offset]; got != fmt.Sprint(i) {
						t.Errorf("record %d: acknowledged where %s is", i, got)
					}
				}
			}
			for _, r := range b.records("orders", 0) {
				stored[r]++
			}
			for i := range under {
				want := 1
				if i < 20 {
					want = tt.stored
				}
				if got := stored[fmt.Sprint(i)]; got != want {
					t.Errorf("record %d is stored %d times, want %d", i, got, want)
				}
			}
		})
	}
}

// A failingIO blocks every write until fail is closed, and then fails it.
type failingIO struct {
	*fakeIO
	fail <-chan struct{}
}

func (d failingIO) Write([]byte) (int, error) {
	<-d.fail
	return 0, io.ErrClosedPipe
}

// If a write fails while another shard queue is scheduled on the stream, that queue's frames are
// sent on the next stream.
func TestScheduledQueueSurvivesFailedWrite(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 2)
	c := b.dial(WithTuning(Tuning{Backoff: 1e6, PublishStreams: 1}))
	fail := make(chan struct{})
	s := newPublishStream(c.entryBroker.liveConn(), newFrameStream(failingIO{newFakeIO(), fail}, &c.chunkPool))
	c.spawn(s.run)
	c.entryBroker.publishHolders[0].stream.Store(s)
	ctx := within(t)
	p := newPublisher(t, c)
	// This record is large enough for a direct write.
	p.PublishAsync(ctx, make([]byte, maxFrameBytes), nil, ToShard(0))
	p.PublishAsync(ctx, nil, nil, ToShard(1))
	close(fail)
	check(t, p.Flush(ctx))
}

// A rejected frame fails or is resent as a whole, and later frames continue.
func TestRejectedFrames(t *testing.T) {
	for name, tt := range map[string]struct {
		verdict fakeVerdict
		want    error
	}{
		"fatal":           {fakeVerdict{code: wire.CodeForbidden, retry: wire.RetryFatal}, ErrForbidden},
		"retry":           {fakeVerdict{code: wire.CodeShardUnavailable, retry: wire.RetryRetry}, nil},
		"retry after":     {fakeVerdict{code: wire.CodeOverloaded, retry: wire.RetryAfter, retryAfter: 2}, nil},
		"not leader":      {fakeVerdict{refused: &wire.RefusalReason{Kind: wire.RefusalNotLeader}}, nil},
		"outcome unknown": {fakeVerdict{code: wire.CodeQuorumTimeout, retry: wire.RetryOutcomeUnknown}, nil},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			var rejected atomic.Bool
			b, c, open := blockedWindow(t, 1, func(p *fakePublish) fakeVerdict {
				if rejected.Swap(true) {
					return fakeVerdict{}
				}
				return tt.verdict
			})
			ctx := within(t)
			p := newPublisher(t, c)
			var under []<-chan outcome
			large := make([]byte, maxFrameBytes/10)
			for i := range 40 { // four frames
				under = append(under, start(ctx, p, append(fmt.Append(nil, i, " "), large...)))
			}
			open()
			failed := 0
			for i, ended := range under {
				switch o := <-ended; {
				case o.err == nil:
					var got int
					if fmt.Sscan(b.records("orders", 0)[o.ack.Offset], &got); got != i {
						t.Errorf("record %d: acknowledged where %d is", i, got)
					}
				case tt.want == nil || !errors.Is(o.err, tt.want):
					t.Errorf("record %d: %v", i, o.err)
				default:
					failed++
				}
			}
			if (failed > 0) != (tt.want != nil) || failed > 20 {
				t.Errorf("%d of 40 records failed", failed)
			}
			if got := b.published.Load(); int(got) != 41-failed {
				t.Errorf("%d records stored, %d failed", got, failed)
			}
		})
	}
}

// If the broker has lost a producer's state, frames that were certainly not stored are renumbered,
// frames that may have been stored fail with ErrOutcomeUnknown, and publishing continues.
func TestLostProducerState(t *testing.T) { memnet.Test(t, testLostProducerState) }

func testLostProducerState(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	forget := func() {
		b.set(func() { clear(b.streams["orders"].shards[0].seqs) })
	}
	// Any backoff would time out the test.
	c := b.dial(WithTuning(Tuning{Backoff: time.Minute, MaxBackoff: time.Minute}))
	ctx := within(t)
	for i := range 6 {
		if i == 3 {
			forget()
		}
		ack, err := c.Publish(ctx, "orders", fmt.Append(nil, i))
		if err != nil || ack.Offset != Offset(i) {
			t.Fatalf("record %d: %+v, %v", i, ack, err)
		}
	}
	b.setPublishHook(func(p *fakePublish) fakeVerdict {
		b.setPublishHook(nil)
		// Forget the producer before the client has reconnected.
		b.authenticate(func(string) *wire.Error { forget(); return nil })
		return fakeVerdict{dropConn: true}
	})
	if _, err := c.Publish(ctx, "orders", []byte("6")); !errors.Is(err, ErrOutcomeUnknown) {
		t.Fatalf("sent before the broker forgot: %v", err)
	}
	b.authenticate(nil)
	_, err := c.Publish(ctx, "orders", []byte("7"))
	check(t, err)
	checkOrder(t, b, 1, 8)
}

func TestRetryTimeoutAtARejectedSequenceNumberIsUnavailability(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		b := newFakeBroker(t)
		b.stream("orders", 1)
		c := b.dial(WithTuning(Tuning{RetryTimeout: time.Second}))
		for _, reason := range []wire.RefusalReason{{Kind: wire.RefusalUnknownProducer}, {Kind: wire.RefusalSequenceGap}} {
			b.setPublishHook(func(*fakePublish) fakeVerdict { return fakeVerdict{refused: &reason} })
			if _, err := c.Publish(within(t), "orders", nil); !errors.Is(err, ErrUnavailable) {
				t.Errorf("%v: got %v, want ErrUnavailable", reason.Kind, err)
			}
		}
	})
}

// A publish whose context ends before it is sent is canceled, and the other publishes in its frame
// continue.
func TestUnsentPublishIsCanceled(t *testing.T) {
	b, c, open := blockedWindow(t, 1, nil)
	ctx := within(t)
	p := newPublisher(t, c)
	gaveUp, cancel := context.WithCancel(ctx)
	results := make(chan error, 10)
	var under []<-chan outcome
	l := p.target.shardQueues(1)[0]
	gathered := func() int {
		l.mu.Lock()
		defer l.mu.Unlock()
		n := 0
		for _, f := range l.frames {
			n += len(f.publishes)
		}
		return n
	}
	for i := range 10 {
		go func() {
			_, err := p.PublishBatch(gaveUp, Records([]byte("back"), nil))
			results <- err
		}()
		eventually(t, "it gathers", func() bool { return gathered() == 2+2*i })
		under = append(under, start(ctx, p, fmt.Append(nil, i)))
	}
	cancel()
	for range 10 {
		if err := <-results; !errors.Is(err, context.Canceled) || errors.Is(err, ErrOutcomeUnknown) {
			t.Errorf("%v", err)
		}
	}
	open()
	for i, ended := range under {
		if o := <-ended; o.err != nil || o.ack.Offset != Offset(1+i) {
			t.Errorf("record %d: %+v", i, o)
		}
	}
	if got := strings.Join(b.records("orders", 0), " "); got != "first 0 1 2 3 4 5 6 7 8 9" {
		t.Errorf("stored %q", got)
	}
}

// Close fails each unacknowledged publish once with ErrOutcomeUnknown, still sends its records, and
// ignores the late acks.
func TestCloseSendsBufferedRecords(t *testing.T) { memnet.Test(t, testCloseSendsBufferedRecords) }

func testCloseSendsBufferedRecords(t *testing.T) {
	b, c, open := blockedWindow(t, 4, nil)
	ctx := within(t)
	p := newPublisher(t, c)
	const n = 40
	var under []<-chan outcome
	for i := range n {
		under = append(under, start(ctx, p, fmt.Append(nil, i), Key(fmt.Sprint("k", i))))
	}
	closed := make(chan error, 1)
	start := time.Now()
	go func() { closed <- c.Close() }()
	for i, ended := range under {
		if o := <-ended; !errors.Is(o.err, ErrOutcomeUnknown) || !errors.Is(o.err, ErrClosed) {
			t.Errorf("publish %d at Close: %v", i, o.err)
		}
	}
	if took := memnet.Since(start); took != closeAckTimeout {
		t.Errorf("publishes were given up after %v", took)
	}
	open()
	check(t, <-closed)
	if got := b.published.Load(); got != n+1 {
		t.Errorf("%d of %d records were sent", got, n+1)
	}
}

// A broker that rejects everything causes backpressure, because frames that await a retry keep
// their buffer space.
func TestRejectedPublishesApplyBackpressure(t *testing.T) {
	memnet.Test(t, testRejectedPublishesApplyBackpressure)
}

func testRejectedPublishesApplyBackpressure(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	var refusing atomic.Bool
	refusing.Store(true)
	b.setPublishHook(func(p *fakePublish) fakeVerdict {
		if refusing.Load() {
			return fakeVerdict{code: wire.CodeOverloaded, retry: wire.RetryAfter, retryAfter: 1}
		}
		return fakeVerdict{}
	})
	const reservedBytes, size, n = 64 << 10, 1000, 1000
	c := b.dial(WithTuning(Tuning{Backoff: 1e6, MaxBackoff: 1e6}))
	c.config.maxBufferedBytes = reservedBytes
	ctx := within(t)
	p := newPublisher(t, c, AtLeastOnce())
	var begun atomic.Int64
	var wg sync.WaitGroup
	wg.Go(func() {
		for range n {
			p.PublishAsync(ctx, make([]byte, size), nil)
			begun.Add(1)
		}
	})
	eventually(t, "publishes to wait for room", func() bool {
		return p.target.bufferBudget.WaiterCount() > 0
	})
	if got := begun.Load(); got > reservedBytes/size {
		t.Errorf("%d publishes were taken, %d have room", got, reservedBytes/size)
	}
	refusing.Store(false)
	wg.Wait()
	check(t, p.Flush(ctx))
	if got := b.published.Load(); got != n {
		t.Errorf("%d of %d records stored", got, n)
	}
}

// After a stream is recreated with a different shard count, every key is routed to its new shard.
func TestPublishAfterShardCountChange(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 2)
	c := b.dial(WithTuning(Tuning{Backoff: 1e6}))
	ctx := within(t)
	for i, shards := range []int{2, 12, 1} {
		b.set(func() { delete(b.streams, "orders") })
		b.stream("orders", shards)
		for _, key := range []string{"k0", "k1", "k2"} {
			ack, err := c.Publish(ctx, "orders", []byte(key), Key(key))
			check(t, err)
			want := record.ShardOf(record.RoutingModulo, []byte(key), true, uint32(shards))
			if ack.Shard != want || !slices.Contains(b.records("orders", int(want)), key) {
				t.Errorf("width %d: %s went to shard %d, want %d", i, key, ack.Shard, want)
			}
		}
	}
}

// A queue that has sent NoAck frames must stay on its stream, or later frames could overtake them.
func TestNoAckFrameCountDoesNotWrapAround(t *testing.T) {
	b := newFakeBroker(t)
	b.stream("orders", 1)
	ctx := within(t)
	p := newPublisher(t, b.dial())
	q := p.target.shardQueues(1)[0]
	q.mu.Lock()
	q.noAckFramesQueued = math.MaxUint32
	q.noAckFramesWritten = math.MaxUint32
	q.noAckFramesConfirmed = math.MaxUint32
	q.mu.Unlock()
	_, err := p.Publish(ctx, []byte("0"), NoAck())
	check(t, err)
	check(t, p.Flush(ctx))
	checkOrder(t, b, 1, 1)
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.allowsInterim(len(q.frames)) {
		t.Error("the queue may change its stream after 2^32 NoAck frames")
	}
}
