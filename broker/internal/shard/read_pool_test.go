package shard

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A slowDisk is an in-memory disk that counts the bytes read, and can hold reads until the test
// releases them.
type slowDisk struct {
	*faultfs.Disk
	readBytes atomic.Int64

	mu      sync.Mutex
	holding bool
	held    []chan struct{} // oldest first
}

func newSlowDisk() *slowDisk { return newSlowDiskFrom(faultfs.New(1 << 30)) }

func newSlowDiskFrom(disk *faultfs.Disk) *slowDisk {
	d := &slowDisk{Disk: disk}
	d.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpRead {
			d.readBytes.Add(int64(op.Len))
			d.waitIfHolding()
		}
		return nil
	})
	return d
}

func (d *slowDisk) waitIfHolding() {
	d.mu.Lock()
	if !d.holding {
		d.mu.Unlock()
		return
	}
	gate := make(chan struct{})
	d.held = append(d.held, gate)
	d.mu.Unlock()
	<-gate
}

// hold runs f and holds the reads that it causes. Later reads pass. It returns the number of reads
// that are held in total. It must be called in a synctest bubble.
func (d *slowDisk) hold(f func()) int {
	d.mu.Lock()
	d.holding = true
	d.mu.Unlock()
	f()
	synctest.Wait()
	d.mu.Lock()
	defer d.mu.Unlock()
	d.holding = false
	return len(d.held)
}

// releaseAll lets the held reads continue.
func (d *slowDisk) releaseAll() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, gate := range d.held {
		close(gate)
	}
	d.held = nil
}

// bytesReadBy returns the number of bytes that are read while f runs.
func (d *slowDisk) bytesReadBy(f func()) int64 {
	before := d.readBytes.Load()
	f()
	return d.readBytes.Load() - before
}

// open starts a broker on the disk. Its rings are small, so nearly all records are read from the log.
func (d *slowDisk) open(t *testing.T, streams *fakeCatalog) *broker {
	o := realTime(GroupLimits{})
	o.host.Limits = fanout.Limits{RingRecords: 1, MinRecords: 1, RingBytes: 4096}
	b := openBroker(t, o, durable{dir: "data", wal: wal.Options{FS: d.Disk}, streams: streams})
	t.Cleanup(d.releaseAll)
	return b
}

// replay starts a subscription at each of the first n offsets of s, and returns a counter of the
// completed reads.
func (b *broker) replay(s *Shard, n record.Offset) *atomic.Int64 {
	completed := new(atomic.Int64)
	b.on(s, func(l *core.Loop) {
		for from := range n {
			s.ReadArchive(l, from, false, 1, 1, func(_ *core.Loop, frames []*fanout.Frame, err error) {
				if err != nil {
					b.t.Error(err)
				}
				fanout.ReleaseAll(frames)
				completed.Add(1)
			})
		}
	})
	return completed
}

func TestBlockedReplaysDoNotBlockOtherReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := newSlowDisk()
		b := disk.open(t, nil)
		var shards []*Shard
		for _, tenant := range []string{"a", "b", "c"} {
			b.fill(b.stream(model.StreamConfig{Tenant: tenant, Name: tenant, Durable: true}).Shards()[0], 0, 1000)
		}
		b.put(b.stream(model.StreamConfig{Tenant: "a", Name: "kv", Kind: model.KindCache, Durable: true}).Shards()[0], "k", "v", 0)
		b.close()
		b = disk.open(t, b.catalog)
		for _, name := range []string{"a", "b", "c", "kv"} {
			shards = append(shards, b.stream(model.StreamConfig{Name: name}).Shards()[0])
		}

		limit := logread.Bulk.Limits()
		var flood, late *atomic.Int64
		check(t, "reads of one tenant", disk.hold(func() { flood = b.replay(shards[0], 1000) }), limit.SlotsPerOwner)
		other := b.replay(shards[1], 10)
		synctest.Wait()
		check(t, "completed reads of another tenant", other.Load(), 10)

		check(t, "reads of two tenants", disk.hold(func() { b.replay(shards[2], 10) }), limit.Slots)
		late = b.replay(shards[1], 1)
		check(t, "cache value", string(b.get(shards[3], "k").Result), "v")
		check(t, "cache reads from disk", b.hosts[0].cacheCounters.DiskReads.Load(), 1)
		b.must(shards[0], GroupRequest{Op: GroupSeek, Start: record.Start{Kind: record.StartEarliest}})
		check(t, "backlog", b.poll(shards[0], 2), "0/1 1/1")
		b.must(shards[0], GroupRequest{Op: GroupNack, Offset: 1})
		check(t, "retried job", b.poll(shards[0], 1), "1/2")
		check(t, "completed bulk reads", flood.Load()+late.Load(), 0)

		disk.releaseAll()
		synctest.Wait()
		check(t, "completed bulk reads", flood.Load()+late.Load(), 1001)
	})
}

func TestBlockedBacklogReadDoesNotBlockOtherGroups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := newSlowDisk()
		b := disk.open(t, nil)
		s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		b.fill(s, 0, 3000)
		var polls sync.WaitGroup
		for from := range record.Offset(3) {
			held := disk.hold(func() {
				polls.Go(func() {
					if page, err := s.ReadAhead().Read(s.Log(), from, from+1); len(page) != 1 || page[0].Offset != from {
						t.Errorf("read offset %d: %v, %v", from, page, err)
					}
				})
			})
			check(t, "reads for neighbouring claims", held, 1)
		}
		if page, err := s.ReadAhead().Read(s.Log(), 1000, 1001); len(page) != 1 {
			t.Fatal(err)
		}
		disk.releaseAll()
		polls.Wait()
	})
}
