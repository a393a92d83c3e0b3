package shard

import (
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/disktest"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// pointReadOverheadBytes is how much a read of one record may read in addition to its batch.
const pointReadOverheadBytes = 16 << 10

// publishPipelined appends the batches that next returns without waiting between them, so that they
// share commit groups.
func (b *broker) publishPipelined(batches int, next func(i int) *Append) {
	b.t.Helper()
	done := make(completion, batches)
	err := b.hosts[0].loop.PostOffCore(core.Func(func(l *core.Loop) {
		for i := range batches {
			a := next(i)
			a.Done = done
			a.Shard.Append(l, a)
		}
	}))
	check(b.t, "post", err, nil)
	for range batches {
		check(b.t, "outcome", b.wait(done).Outcome, model.Appended)
	}
}

func TestScansReadALargeBatchOnce(t *testing.T) {
	const count = 40000
	disk := disktest.NewSlowDisk()
	b := openSlow(t, disk, nil)
	batch := records(0, count)
	b.publish(b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0], &Append{Records: batch, RecordCount: count})
	b.close()
	b = openSlow(t, disk, b.catalog)
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]

	for name, scan := range map[string]func(){
		"pages": func() { checkReads(t, s, 0, count) },
		"replay": func() {
			for at := record.Offset(0); at < count; {
				frames, err := s.Log().EncodeFrames(at, count, fanout.Format{}, 4, 16<<10)
				check(t, "error", err, nil)
				at = frames[len(frames)-1].End()
				fanout.ReleaseAll(frames)
			}
		},
		"backlog": func() {
			for at := record.Offset(0); at < count; {
				page, _, err := s.log.ReadAhead().Read(s.Log(), at, at+10)
				check(t, "error", err, nil)
				at += record.Offset(len(page))
			}
		},
	} {
		if read := disk.BytesReadBy(scan); read > int64(len(batch))+pointReadOverheadBytes {
			t.Errorf("%s: read %d bytes for a batch of %d", name, read, len(batch))
		}
	}
}

func TestRecoveryOfManyShardsReadsTheTailOnce(t *testing.T) {
	const shards, rounds, recordBytes = 1000, 3, 1 << 10
	disk := disktest.NewSlowDisk()
	// The tail must fit into the first segment, because recovery also scans a sealed segment if the
	// crash interrupts the writing of its index file.
	oneSegment := wal.Options{FS: disk.Disk, FirstSegmentBytes: 32 << 20, SegmentBytes: 32 << 20}
	b := openBroker(t, options{}, durable{dir: "data", wal: oneSegment})
	stream := b.stream(model.StreamConfig{Name: "s", Durable: true, Shards: shards})
	b.publishPipelined(shards*rounds, func(i int) *Append {
		a := payloads(strings.Repeat("r", recordBytes))
		a.Shard = stream.Shards()[i%shards]
		a.Idempotent = true
		a.ProducerID = 1
		a.Sequence = uint64(i / shards)
		return a
	})
	// Opening the log reads its tail once, and searches the rest of the segment for torn writes.
	image := disk.CrashProcess() // The broker still writes, so a second image of its disk could differ.
	logOnly := disktest.NewSlowDiskFrom(image.CrashProcess())
	crashed := disktest.NewSlowDiskFrom(image.CrashProcess())
	openSlow(t, logOnly, nil)
	b = openSlow(t, crashed, b.catalog)
	check(t, "warnings", len(b.warnings), 0)
	const tailBytes = shards * rounds * recordBytes
	if read := crashed.ReadBytes.Load() - logOnly.ReadBytes.Load(); read < tailBytes || read > tailBytes*5/4 {
		t.Errorf("the shards read %d bytes for a tail of %d", read, tailBytes)
	}
}
