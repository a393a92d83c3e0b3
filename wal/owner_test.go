package wal_test

import (
	"encoding/binary"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// An owner drives a lane from the test goroutine, as an event loop would.
type owner struct {
	t      testing.TB
	lane   *wal.Lane
	rec    *wal.Recovered
	notify chan struct{}
	done   map[uint64]error
	token  uint64
	log    chan string

	opaqueEvery, batchCount int // see mixOpaque
}

// mixOpaque makes every opaqueEvery-th batch opaque, unless that field is 0. It returns b.
func (o *owner) mixOpaque(b *wal.Batch) *wal.Batch {
	o.batchCount++
	if o.opaqueEvery > 0 && o.batchCount%o.opaqueEvery == 0 {
		makeOpaque(b)
	}
	return b
}

func (o *owner) OnDurable(_ uint64, _ record.Offset, token uint64, err error) { o.done[token] = err }

func diskOptions(d *faultfs.Disk) wal.Options {
	var clock atomic.Int64
	return wal.Options{Lane: 9, FS: d, SegmentBytes: 64 << 10, MaxGroupBytes: 16 << 10,
		Backend: wal.BackendSync, ZeroAheadBytes: -1,
		SyncMarkerDelay: time.Hour, Now: func() time.Time { return time.UnixMicro(clock.Add(1000)) }}
}

func tryOpen(t testing.TB, dir string, opts wal.Options) (*owner, error) {
	t.Helper()
	o := &owner{t: t, notify: make(chan struct{}, 1), done: map[uint64]error{}, log: make(chan string, 100)}
	opts.Notify = func() {
		select {
		case o.notify <- struct{}{}:
		default:
		}
	}
	opts.Log = func(line string) {
		select {
		case o.log <- line:
		default:
		}
	}
	var err error
	o.lane, o.rec, err = wal.Open(dir, opts)
	return o, err
}

func openOwner(t testing.TB, dir string, opts wal.Options) *owner {
	t.Helper()
	o, err := tryOpen(t, dir, opts)
	if err != nil {
		t.Fatalf("open: %v", err)
	}
	return o
}

func (o *owner) wait() {
	o.t.Helper()
	select {
	case <-o.notify:
	case <-time.After(30 * time.Second):
		o.t.Fatal("timed out waiting for the lane")
	}
}

// do retries fn while the lane is busy and then commits. It returns the error of fn or of the
// completion.
func (o *owner) do(fn func(token uint64) error) error {
	o.t.Helper()
	o.token++
	token := o.token
	for {
		err := fn(token)
		if err == nil {
			break
		}
		if err != wal.ErrBusy {
			return err
		}
		o.lane.Commit()
		if o.lane.Drain(o) == 0 {
			o.wait()
		}
	}
	o.lane.Commit()
	for {
		o.lane.Drain(o)
		o.lane.Commit()
		if err, ok := o.done[token]; ok {
			return err
		}
		o.wait()
	}
}

func records(shard uint64, base record.Offset, n, size int) []byte {
	var out []byte
	for i := range n {
		p := make([]byte, size)
		for k := range p {
			p[k] = byte(shard)*31 + byte(base) + byte(i) + byte(k)
		}
		out = record.Append(out, p)
	}
	return out
}

func (o *owner) publish(shard uint64, n, size int, mode wal.Mode) error {
	o.t.Helper()
	base, _ := o.lane.End(shard)
	b := o.mixOpaque(&wal.Batch{Kind: wal.KindRecords, Shard: shard, Base: base, Count: uint32(n),
		Records: records(shard, base, n, size)})
	return o.do(func(token uint64) error {
		_, err := o.lane.Append(b, mode, token)
		return err
	})
}

func (o *owner) mustPublish(shard uint64, n, size int) {
	o.t.Helper()
	if err := o.publish(shard, n, size, wal.OnCommit); err != nil {
		o.t.Fatalf("publish to %d: %v", shard, err)
	}
}

func (o *owner) mustClose() {
	o.t.Helper()
	if err := o.lane.Close(); err != nil {
		o.t.Fatalf("close: %v", err)
	}
}

// readAll reads a shard from its start, and returns the readable offsets and the errors
// encountered.
func readAll(t testing.TB, l *wal.Lane, shard uint64, size int, lim wal.ReadLimits) (good []record.Offset, errs []error) {
	t.Helper()
	start, end, ok := l.RangeOffCore(shard)
	if !ok {
		return nil, []error{wal.ErrUnknownShard}
	}
	r := l.NewReaderOffCore(shard, start)
	defer r.Close()
	for r.Offset() < end {
		batches, err := r.Read(lim)
		if err != nil {
			errs = append(errs, err)
			d, ok := err.(*wal.CorruptionError)
			if !ok || d.To <= r.Offset() {
				return good, errs
			}
			r.Seek(d.To)
			continue
		}
		if len(batches) == 0 {
			t.Fatalf("nothing at %d of [%d, %d)", r.Offset(), start, end)
		}
		for _, b := range batches {
			off := b.Base
			for p := range record.All(recordsOf(&b)) {
				if want := records(shard, off, 1, len(p))[4:]; len(p) != size && size >= 0 ||
					string(p) != string(want) && !sameTail(p, shard, off) {
					t.Fatalf("shard %d offset %d holds another payload", shard, off)
				}
				good = append(good, off)
				off++
			}
		}
	}
	return good, errs
}

// sameTail reports whether p is the expected payload for the shard and offset.
func sameTail(p []byte, shard uint64, off record.Offset) bool {
	for k := range p {
		if p[k] != byte(shard)*31+byte(off)+byte(k) {
			return false
		}
	}
	return true
}

func offsetsAre(got []record.Offset, from, to record.Offset) error {
	if len(got) != int(to-from) {
		return fmt.Errorf("%d offsets, want [%d, %d)", len(got), from, to)
	}
	for i, o := range got {
		if o != from+record.Offset(i) {
			return fmt.Errorf("offset %d at place %d of [%d, %d)", o, i, from, to)
		}
	}
	return nil
}

func le64(v uint64) []byte { return binary.LittleEndian.AppendUint64(nil, v) }
