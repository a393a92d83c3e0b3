package wal_test

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A scenario drives a lane on a simulated disk and the clock of testing/synctest. It counts the lane's
// reads and writes, and keeps a model of the lane's content.
type scenario struct {
	*owner
	disk   *faultfs.Disk
	opts   wal.Options
	shards map[uint64]*scenarioShard

	readBytes, writtenBytes atomic.Int64
	publishedBytes          int64
}

type scenarioShard struct {
	start record.Offset
	sizes []int  // payload size by offset
	slot  string // value of scenarioSlot, or empty
}

const scenarioSlot = 1

func (m *scenarioShard) end() record.Offset { return record.Offset(len(m.sizes)) }

// marker returns the text that the payload of a record repeats.
func marker(shard uint64, offset record.Offset) string { return fmt.Sprintf("<%d:%d>", shard, offset) }

// shardMarker returns the prefix that all markers of a shard share.
func shardMarker(shard uint64) string { return fmt.Sprintf("<%d:", shard) }

func markedPayload(shard uint64, offset record.Offset, size int) []byte {
	text := marker(shard, offset)
	return bytes.Repeat([]byte(text), size/len(text)+1)[:size]
}

// runScenario calls fn with a new lane on a disk of diskBytes. Segments have 256 KiB unless opts says
// otherwise.
func runScenario(t *testing.T, diskBytes int64, opts wal.Options, fn func(t *testing.T, s *scenario)) {
	synctest.Test(t, func(t *testing.T) {
		if opts.SegmentBytes == 0 {
			opts.SegmentBytes = 256 << 10
		}
		opts.ZeroAheadBytes = cmp.Or(opts.ZeroAheadBytes, -1)
		opts.Backend, opts.Now = wal.BackendSync, time.Now
		s := &scenario{owner: &owner{t: t}, opts: opts, shards: map[uint64]*scenarioShard{}}
		s.open(faultfs.New(diskBytes))
		defer func() { _ = s.lane.Close() }() // fn may have closed it
		fn(t, s)
	})
}

// open opens the lane on disk. The previous lane must be closed.
func (s *scenario) open(disk *faultfs.Disk) {
	s.t.Helper()
	s.disk, s.opts.FS = disk, disk
	disk.InjectFaults(func(op faultfs.Op) error {
		switch op.Kind {
		case faultfs.OpRead:
			s.readBytes.Add(int64(op.Len))
		case faultfs.OpWrite:
			s.writtenBytes.Add(int64(op.Len))
		}
		return nil
	})
	s.owner = openOwner(s.t, "l", s.opts)
	synctest.Wait()
}

// restart closes the lane and opens it again, with empty caches.
func (s *scenario) restart() {
	s.t.Helper()
	s.open(s.stop())
	if len(s.rec.Corruption) > 0 {
		s.t.Fatalf("corruption after a restart: %v", s.rec.Corruption)
	}
}

// stop closes the lane once its goroutines are idle, and returns its disk.
func (s *scenario) stop() *faultfs.Disk {
	s.t.Helper()
	synctest.Wait()
	s.mustClose()
	return s.disk
}

func copyDisk(d *faultfs.Disk) *faultfs.Disk {
	return d.Crash(faultfs.KeepUnsynced, rand.New(rand.NewPCG(0, 0)))
}

// advance lets d of simulated time pass, and waits until the lane's goroutines are idle.
func advance(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func (s *scenario) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *scenario) shard(id uint64) *scenarioShard {
	if s.shards[id] == nil {
		s.shards[id] = &scenarioShard{}
	}
	return s.shards[id]
}

// tryAdd appends a batch of count records of size bytes, which flush commits.
func (s *scenario) tryAdd(shard uint64, count, size int) error {
	m := s.shard(shard)
	b := &wal.Batch{Kind: wal.KindRecords, Shard: shard, Base: m.end(), Count: uint32(count), Time: time.Now().UnixMicro()}
	for offset := b.Base; offset < b.End(); offset++ {
		b.Records = record.Append(b.Records, markedPayload(shard, offset, size))
	}
	_, err := s.lane.Append(s.mixOpaque(b), wal.OnCommit, 0)
	for tries := 0; errors.Is(err, wal.ErrBusy) && tries < 1000; tries++ {
		s.flush()
		advance(time.Millisecond)
		_, err = s.lane.Append(b, wal.OnCommit, 0)
	}
	if err == nil {
		m.sizes = append(m.sizes, slices.Repeat([]int{size}, count)...)
		s.publishedBytes += int64(count * size)
	}
	return err
}

func (s *scenario) add(shard uint64, count, size int) {
	s.t.Helper()
	s.must(s.tryAdd(shard, count, size))
}

// flush waits until all appends are durable.
func (s *scenario) flush() {
	s.t.Helper()
	for {
		s.lane.Commit()
		synctest.Wait()
		if s.lane.Drain(s.owner) == 0 {
			break
		}
	}
	s.must(s.lane.Err())
}

// addRounds appends rounds batches of one record to each of the shards 1 to shards, in turn.
func (s *scenario) addRounds(rounds, shards, size int) {
	s.t.Helper()
	for i := range rounds * shards {
		s.add(uint64(i%shards+1), 1, size)
	}
	s.flush()
}

func (s *scenario) trim(shard uint64, start record.Offset) {
	s.t.Helper()
	s.flush()
	s.must(s.do(func(token uint64) error { return s.lane.SetStart(shard, start, wal.OnCommit, token) }))
	s.shards[shard].start = start
}

func (s *scenario) delete(shards ...uint64) {
	s.t.Helper()
	s.flush()
	for _, shard := range shards {
		s.must(s.do(func(token uint64) error { return s.lane.Delete(shard, wal.OnCommit, token) }))
		delete(s.shards, shard)
	}
}

func (s *scenario) setSlot(shard uint64, value string) {
	s.t.Helper()
	s.flush()
	b := &wal.Batch{Kind: wal.KindSnapshotSlot, Slot: scenarioSlot, Shard: shard, Records: []byte(value)}
	s.must(s.do(func(token uint64) error {
		_, err := s.lane.Append(b, wal.OnCommit, token)
		return err
	}))
	s.shard(shard).slot = value
}

func (s *scenario) defragment() {
	s.t.Helper()
	s.must(s.lane.DefragmentOffCore(s.t.Context()))
	synctest.Wait()
}

// checkRecords compares a batch with the model, and returns the size of its payloads.
func (s *scenario) checkRecords(b *wal.Batch) (payloadBytes int64) {
	s.t.Helper()
	offset := b.Base
	for p := range record.All(recordsOf(b)) {
		if !bytes.Equal(p, markedPayload(b.Shard, offset, s.shards[b.Shard].sizes[offset])) {
			s.t.Fatalf("shard %d offset %d holds %.20q", b.Shard, offset, p)
		}
		payloadBytes += int64(len(p))
		offset++
	}
	if offset != b.End() {
		s.t.Fatalf("shard %d: batch [%d, %d) has records up to %d", b.Shard, b.Base, b.End(), offset)
	}
	return payloadBytes
}

// replay reads a whole shard and compares it with the model. It returns the size of the payloads and the
// number of records that were reported as corrupt.
func (s *scenario) replay(shard uint64, lim wal.ReadLimits) (payloadBytes int64, corrupt int) {
	s.t.Helper()
	m := s.shards[shard]
	if start, end, _ := s.lane.RangeOffCore(shard); start != m.start || end != m.end() {
		s.t.Fatalf("shard %d has [%d, %d), want [%d, %d)", shard, start, end, m.start, m.end())
	}
	r := s.lane.NewReaderOffCore(shard, m.start)
	for next := m.start; next < m.end(); {
		batches, err := r.Read(lim)
		if c, ok := errors.AsType[*wal.CorruptionError](err); ok && c.From <= next && c.To > next {
			corrupt += int(c.To - next)
			next = c.To
			r.Seek(next)
			continue
		}
		if err != nil || len(batches) == 0 {
			s.t.Fatalf("shard %d offset %d: %d batches, error %v", shard, next, len(batches), err)
		}
		for i := range batches {
			if batches[i].Base != next {
				s.t.Fatalf("shard %d: read offset %d, want %d", shard, batches[i].Base, next)
			}
			payloadBytes += s.checkRecords(&batches[i])
			next = batches[i].End()
		}
	}
	return payloadBytes, corrupt
}

// replayAll is like replay for all shards and their snapshot slots.
func (s *scenario) replayAll() (payloadBytes int64, corrupt int) {
	s.t.Helper()
	for _, shard := range slices.Sorted(maps.Keys(s.shards)) {
		n, bad := s.replay(shard, wal.ReadLimits{})
		payloadBytes += n
		corrupt += bad
		value, _, _, err := s.lane.ReadSnapshotSlotOffCore(shard, scenarioSlot)
		if errors.As(err, new(*wal.CorruptionError)) {
			corrupt++
		} else if want := s.shards[shard].slot; err != nil || string(value) != want {
			s.t.Fatalf("slot of shard %d is %q with error %v, want %q", shard, value, err, want)
		}
	}
	return payloadBytes, corrupt
}

// check fails unless all retained data is readable, and returns the size of the payloads.
func (s *scenario) check() int64 {
	s.t.Helper()
	payloadBytes, corrupt := s.replayAll()
	if corrupt > 0 {
		s.t.Fatalf("%d records or slots are corrupt", corrupt)
	}
	return payloadBytes
}

// measureReads returns the bytes that the lane reads during fn.
func (s *scenario) measureReads(fn func()) int64 {
	before := s.readBytes.Load()
	fn()
	return s.readBytes.Load() - before
}

// files returns the paths that end in suffix.
func (s *scenario) files(suffix string) []string {
	return slices.DeleteFunc(s.disk.FileNames(), func(name string) bool { return !strings.HasSuffix(name, suffix) })
}

// filesWith returns the paths that end in suffix and whose content contains text.
func (s *scenario) filesWith(text, suffix string) []string {
	return slices.DeleteFunc(s.files(suffix), func(name string) bool {
		return !bytes.Contains(s.disk.ReadFile(name), []byte(text))
	})
}

// diskBytes returns the size of the lane's files, except for END.
func (s *scenario) diskBytes() (total int64) {
	s.t.Helper()
	for _, name := range s.disk.FileNames() {
		if f, err := s.disk.Open(name, true); err == nil && name != "l/END" {
			size, err := f.Size()
			s.must(err)
			total += size
		}
	}
	return total
}

// atMost fails if a measurement exceeds its limit.
func (s *scenario) atMost(what string, got, limit int64) {
	s.t.Helper()
	s.t.Logf("%s: %d, limit %d", what, got, limit)
	if got > limit {
		s.t.Errorf("%s exceeds its limit", what)
	}
}

// corrupt flips a bit in the first occurrence of text in a file.
func (s *scenario) corrupt(name, text string) {
	s.disk.FlipBit(name, int64(bytes.Index(s.disk.ReadFile(name), []byte(text))), 0)
}

// takeFreeSpace lets another program fill the disk, and returns the bytes that it took.
func takeFreeSpace(d *faultfs.Disk) int64 {
	free, _ := d.FreeBytes("") // never fails
	d.ConsumeSpace(free)
	return free
}
