package shard

import (
	"testing"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A crash loses no producer state, whatever the distance between snapshot and replay offset.
func TestProducersSurviveCrashes(t *testing.T) {
	d := onSimulatedDisk()
	d.wal.MaxGroupBytes = 64 << 10
	base := record.Offset(0)
	for run := range 4 {
		b := openBroker(t, options{}, d)
		s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		for i := range 30 {
			// The batch is larger than one replay read.
			payload := make([]byte, 40<<10)
			payload[0] = byte(i)
			a := &Append{Records: record.Append(nil, payload), RecordCount: 1, Idempotent: true, ProducerID: 7, Sequence: uint64(30*run + i)}
			if i == 3 {
				for range 40 {
					a.Records = record.Append(a.Records, payload)
				}
				a.RecordCount = 41
			}
			check(t, "outcome", b.publish(s, a).Outcome, model.Appended)
			check(t, "base", a.BaseOffset, base)
			base = a.endOffset()
			check(t, "outcome of a copy", b.publish(s, a).Outcome, model.Duplicate)
			if run == 2 && i == 10 {
				b.on(s, func(*core.Loop) {
					if err := s.log.producerSnapshotter.Save(wal.OnCommit); err != nil {
						t.Error(err)
					}
				})
			}
			if i >= 28 || i == 10 { // also a producer that is new in the last run
				check(t, "outcome", b.publish(s, &Append{Records: records(base, 1), RecordCount: 1}).Outcome, model.Appended)
				base++
			}
		}
		d = d.crashImage()
		b.close()
		b = openBroker(t, options{}, d.crashImage())
		s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		payload := make([]byte, 40<<10)
		payload[0] = 3
		big := &Append{RecordCount: 41, Idempotent: true, ProducerID: 7, Sequence: uint64(30*run + 3)}
		for range 41 {
			big.Records = record.Append(big.Records, payload)
		}
		check(t, "outcome of the large batch again", b.publish(s, big).Outcome, model.Duplicate)
		check(t, "outcome of a reused sequence", b.publish(s, &Append{Records: records(0, 1), RecordCount: 1, Idempotent: true, ProducerID: 7, Sequence: uint64(30*run + 4)}).Outcome, model.SequenceReused)
		b.close()
	}
}
