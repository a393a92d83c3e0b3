package wal

import (
	"testing"

	"felix/wal/record"
)

func TestTimestampsFormat(t *testing.T) {
	for encoded, want := range map[string]record.Timestamps{
		"\x08\x09\x00\x01\x02\x01\x00\x00\x00\x00\x00\x00": {UsesProducerTime: true, MaxProducerMillis: 0x102},
		"\x08\x01\x00\x02": {UsesAppendTime: true},
		"\x08\x01\x00\x04": {IsLogAppendTime: true},
	} {
		b := Batch{Extensions: AppendTimestamps(nil, want)}
		if string(b.Extensions) != encoded || b.Timestamps() != want {
			t.Errorf("%+v is encoded as %x, and decoded as %+v", want, b.Extensions, b.Timestamps())
		}
	}
}

func TestSearchSkipsNoBatchThatLacksItsTimestamps(t *testing.T) {
	b := Batch{Time: 1_000_000, Extensions: AppendExtension(nil, ExtAttributes, "")}
	if got := b.maxTimestampMillis(); got != unknownTimestamp {
		t.Errorf("the largest timestamp is %d", got)
	}
}

func TestTimestampProbeLimitsItsStep(t *testing.T) {
	const batches = 3000
	l, seg := &Lane{idx: newIndex()}, new(segment)
	seg.refCount.Store(1)
	for i := range int64(batches) {
		b := Batch{Kind: KindRecords, Shard: 1, Base: record.Offset(i), Count: 1, Time: i * 1000}
		l.idx.apply(&b, seg, batchLocation{size: 1})
	}
	var p record.TimestampProbe
	steps := 0
	for ; p.From == p.To && p.From < batches; steps++ {
		p = record.NewTimestampProbe(2500, p.From, batches)
		if err := l.ProbeTimestampsOffCore(1, &p); err != nil {
			t.Fatal(err)
		}
	}
	if steps != 3 || p.From != 2500 || p.To != 2501 || p.SkippedMillis != 2499 {
		t.Errorf("step %d has the result %+v", steps, p)
	}
}
