package service

import (
	"bytes"
	"crypto/rand"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/core"
	"felix/netio/flow"
	"felix/wal/record"
)

// A compressedRun submits publishes to a zstd stream, and reports the calls of their handlers.
type compressedRun struct {
	*fixture
	requests  *flow.Share
	publishes []*Publish
	events    chan string
}

func newCompressedRun(t *testing.T, limits Limits) *compressedRun {
	f := newFixture(t, limits)
	_, err := f.catalog.Streams.Patch(t.Context(), "t1", "ns", "orders",
		catalog.Patch{Update: func(s *model.Settings) error {
			s.Compression = model.CompressionZstd
			return nil
		}})
	must(t, err)
	requests := f.service.budgets.NewShares(flow.Core{}, nil, nil).Requests
	return &compressedRun{fixture: f, requests: requests, events: make(chan string, 100)}
}

func (r *compressedRun) OnComplete(*core.Loop)       { r.events <- "complete" }
func (r *compressedRun) OnTimeout(*core.Loop, error) { r.events <- "timeout" }

// add adds a publish for the remote shard with one record of the given size, including its length.
func (r *compressedRun) add(size int) *Publish {
	p := &Publish{Append: oneRecord(r.shards[1]), WantsAck: true}
	p.Records = record.Append(nil, bytes.Repeat([]byte{byte(len(r.publishes))}, size-record.LengthPrefixBytes))
	r.publishes = append(r.publishes, p)
	return p
}

// submit compresses and submits the publishes. want has a letter for each: carried, compressed (z) or plain.
func (r *compressedRun) submit(want string) {
	r.t.Helper()
	for _, p := range r.publishes {
		must(r.t, r.session.AdmitPublish(p, 0))
	}
	r.session.CompressRun(r.requests, slices.Values(r.publishes))
	got := ""
	for _, p := range r.publishes {
		switch {
		case p.isCarried:
			got += "c"
		case p.Compressed != nil:
			got += "z"
		default:
			got += "p"
		}
	}
	if got != want {
		r.t.Errorf("the publishes are %s, want %s", got, want)
	}
	r.onOrigin(func(l *core.Loop, d *Dispatcher) {
		b := new(Batch)
		b.Begin(l, d, r.session)
		for _, p := range r.publishes {
			b.Add(l, p, r)
		}
		b.End(l)
	})
}

func (r *compressedRun) await(want string, count int) {
	r.t.Helper()
	for range count {
		if got := receive(r.t, r.events); got != want {
			r.t.Fatalf("got the event %s, want %s", got, want)
		}
	}
}

func TestCompressRunMergesOnlyCompatibleNeighbors(t *testing.T) {
	r := newCompressedRun(t, Limits{})
	r.add(200)
	r.add(minCompressedBytes - 1).Shard = r.shards[0]
	r.add(200)
	idempotent := r.add(minCompressedBytes)
	idempotent.Idempotent, idempotent.ProducerID = true, 7
	r.add(200).Key = []byte("a")
	r.add(200).Key = []byte("b")
	r.add(maxMergedBytes - 100)
	r.add(100)
	r.add(100)
	r.add(500).WantsAck = false
	for range 2 {
		rand.Read(r.add(500).Records[record.LengthPrefixBytes:])
	}
	var want [][]byte
	for _, p := range r.publishes {
		want = append(want, slices.Concat(p.Key, p.Records[record.LengthPrefixBytes:]))
	}
	r.submit("cpzzczczpzpp")
	r.await("complete", len(want))
	var next [2]record.Offset
	for i, p := range r.publishes {
		if p.Outcome != model.Appended || p.BaseOffset != next[p.Shard.Index()] {
			t.Fatalf("publish %d has outcome %v and offset %d", i, p.Outcome, p.BaseOffset)
		}
		next[p.Shard.Index()]++
		page, _, err := p.Shard.Log().Read(p.BaseOffset, 0, 1, 1<<20)
		must(t, err)
		if key, _, payload := page[0].Split(); !bytes.Equal(slices.Concat(key, payload), want[i]) {
			t.Errorf("publish %d was stored with key %q and payload %.8x", i, key, payload)
		}
	}
}

func TestMergedPublishesShareTheirFailure(t *testing.T) {
	r := newCompressedRun(t, Limits{Slots: 1, QueueWait: time.Millisecond})
	resume := r.stallRemoteCore()
	r.add(200).WantsAck = false // takes the only slot
	first, second := r.add(200), r.add(200)
	r.submit("pcz")
	r.await("complete", 2)
	wantKind(t, first.Err, KindQueueFull)
	wantKind(t, second.Err, KindQueueFull)
	resume()
	r.await("complete", 1)
}

func TestMergedPublishesTimeOutTogether(t *testing.T) {
	r := newCompressedRun(t, Limits{AckWait: time.Millisecond})
	resume := r.stallRemoteCore()
	r.add(200)
	r.add(200)
	r.submit("cz")
	r.await("timeout", 2)
	resume()
	r.await("complete", 2)
}

func TestCopiesOfAKeyDoNotOverdrawTheBudget(t *testing.T) {
	r := newCompressedRun(t, Limits{})
	r.requests.ForceReserve(1 << 40)
	r.add(1000)
	p := r.add(4)
	p.Key, p.Records, p.RecordCount = make([]byte, 1000), bytes.Repeat(p.Records, 500), 500
	r.submit("zp")
	r.await("complete", 2)
}
