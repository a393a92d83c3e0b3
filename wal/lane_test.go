package wal

import (
	"encoding/binary"
	"fmt"
	"testing"
	"time"

	"felix/wal/record"
)

// A testOwner owns a lane in tests. The test goroutine acts as the event loop.
type testOwner struct {
	t      testing.TB
	lane   *Lane
	rec    *Recovered
	notify chan struct{}
	tokens map[uint64]record.Offset // completed without error
	failed map[uint64]error
	next   uint64
}

func (r *testOwner) OnDurable(_ uint64, upTo record.Offset, token uint64, err error) {
	if err != nil {
		r.failed[token] = err
		return
	}
	r.tokens[token] = upTo
}

func testOptions() Options {
	return Options{Lane: 7, Now: time.Now, SegmentBytes: 1 << 20, ZeroAheadBytes: -1,
		Backend: BackendSync, SyncMarkerDelay: time.Hour}
}

func openTestOwner(t testing.TB, dir string, opts Options) *testOwner {
	t.Helper()
	r := &testOwner{t: t, notify: make(chan struct{}, 1), tokens: map[uint64]record.Offset{}, failed: map[uint64]error{}}
	opts.Notify = func() {
		select {
		case r.notify <- struct{}{}:
		default:
		}
	}
	l, rec, err := Open(dir, opts)
	if err != nil {
		t.Fatalf("open: %v", err)
	}
	r.lane, r.rec = l, rec
	return r
}

func (r *testOwner) wait() {
	r.t.Helper()
	select {
	case <-r.notify:
	case <-time.After(time.Minute):
		r.t.Fatal("no completion within a minute")
	}
}

// until drains completions and commits pending appends until cond is true.
func (r *testOwner) until(cond func() bool) {
	r.t.Helper()
	for {
		r.lane.Drain(r)
		r.lane.Commit()
		if cond() {
			return
		}
		r.wait()
	}
}

// append appends and commits, retrying while the lane is busy.
func (r *testOwner) append(b *Batch, mode Mode) (uint64, error) {
	r.t.Helper()
	r.next++
	for {
		_, err := r.lane.Append(b, mode, r.next)
		if err != ErrBusy {
			r.lane.Commit()
			return r.next, err
		}
		r.waitForCapacity()
	}
}

// waitForCapacity waits until a rejected append may succeed. The notification for completions
// drained here may already have been consumed.
func (r *testOwner) waitForCapacity() {
	drained := r.lane.Drain(r)
	if r.lane.Commit(); drained == 0 {
		r.wait()
	}
}

// publish appends n records of the given size to the shard and waits for them.
func (r *testOwner) publish(shard uint64, n, size int, mode Mode) {
	r.t.Helper()
	base, _ := r.lane.End(shard)
	token, err := r.append(testBatch(shard, base, n, size), mode)
	if err != nil {
		r.t.Fatalf("append to %d: %v", shard, err)
	}
	r.until(func() bool { _, ok := r.tokens[token]; return ok || r.failed[token] != nil })
	if err := r.failed[token]; err != nil {
		r.t.Fatalf("append to %d: %v", shard, err)
	}
}

func (r *testOwner) close() {
	r.t.Helper()
	if err := r.lane.Close(); err != nil {
		r.t.Fatalf("close: %v", err)
	}
}

// testBatch returns a batch whose payloads are derived from the shard and the offsets.
func testBatch(shard uint64, base record.Offset, n, size int) *Batch {
	b := &Batch{Kind: KindRecords, Shard: shard, Base: base, Count: uint32(n), Time: time.Now().UnixMicro()}
	for i := range n {
		b.Records = append(b.Records, testRecord(shard, base+record.Offset(i), size)...)
	}
	return b
}

func testRecord(shard uint64, off record.Offset, size int) []byte {
	p := make([]byte, size)
	seed := []byte(fmt.Sprintf("%d/%d;", shard, off))
	for i := range p {
		p[i] = seed[i%len(seed)]
	}
	out := binary.BigEndian.AppendUint32(nil, uint32(size))
	return append(out, p...)
}

func TestAppendReopen(t *testing.T) {
	dir := t.TempDir()
	r := openTestOwner(t, dir, testOptions())
	for i := range 100 {
		r.publish(uint64(i%3+1), 2, 100, OnCommit)
	}
	r.close()
	r = openTestOwner(t, dir, testOptions())
	defer r.close()
	if len(r.rec.Shards) != 3 || r.rec.DiscardedTail != nil || len(r.rec.Corruption) > 0 {
		t.Fatalf("recovered %+v", r.rec)
	}
	for _, s := range r.rec.Shards {
		if want := record.Offset(66); s.End < want || s.Start != 0 {
			t.Errorf("shard %d has [%d, %d)", s.Shard, s.Start, s.End)
		}
	}
}

func TestRollReopen(t *testing.T) {
	dir := t.TempDir()
	opts := testOptions()
	opts.SegmentBytes = 64 << 10
	r := openTestOwner(t, dir, opts)
	for i := range 200 {
		r.publish(uint64(i%3+1), 2, 1000, OnCommit)
	}
	if n := r.lane.StatsOffCore().SegmentRolls; n < 5 {
		t.Fatalf("%d rolls", n)
	}
	r.close()
	r = openTestOwner(t, dir, opts)
	defer r.close()
	if len(r.rec.Shards) != 3 || r.rec.DiscardedTail != nil || len(r.rec.Corruption) > 0 || len(r.rec.Warnings) > 0 {
		t.Fatalf("recovered %+v", r.rec)
	}
}
