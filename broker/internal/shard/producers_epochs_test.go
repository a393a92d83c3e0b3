package shard

import (
	"math"
	"slices"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/dedup"
	"felix/wal/record"
)

// epochAppend returns a batch of count records from a producer with epochs.
func epochAppend(id uint64, epoch int16, first int32, count int) *Append {
	a := payloads(slices.Repeat([]string{"x"}, count)...)
	a.FromKafka, a.Idempotent, a.ProducerID = true, true, id
	a.RecordSequence = dedup.NewRecordSequence(epoch, first, uint32(count))
	return a
}

func TestProducerWithEpochs(t *testing.T) {
	b := newBroker(t, options{})
	s := b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	for _, step := range []struct {
		name      string
		id        uint64
		epoch     int16
		first     int32
		count     int
		mayResume bool
		want      model.Outcome
		offset    record.Offset
	}{
		{"empty shard, not 0", 1, 0, 3, 2, false, model.UnknownProducer, 0},
		{"first", 1, 0, 0, 3, false, model.Appended, 0},
		{"next", 1, 0, 3, 2, false, model.Appended, 3},
		{"retry", 1, 0, 0, 3, false, model.Duplicate, 0},
		{"retry with another count", 1, 0, 3, 1, false, model.SequenceGap, 0},
		{"gap", 1, 0, 6, 1, true, model.SequenceGap, 0},
		{"later epoch, not 0", 1, 1, 5, 1, true, model.SequenceGap, 0},
		{"later epoch", 1, 1, 0, 3, false, model.Appended, 5},
		{"retry in the later epoch", 1, 1, 0, 3, false, model.Duplicate, 5},
		{"earlier epoch", 1, 0, 5, 1, false, model.StaleEpoch, 0},
		{"unknown", 2, 0, math.MaxInt32, 2, false, model.UnknownProducer, 0},
		{"resumed", 2, 0, math.MaxInt32, 2, true, model.Appended, 8},
		{"wrapped", 2, 0, 1, 1, false, model.Appended, 10},
		{"before the resumption", 2, 0, math.MaxInt32 - 1, 1, true, model.SequenceGap, 0},
		{"large", 3, math.MaxInt16, 0, 200_000, false, model.Appended, 11},
		{"retry of a large batch", 3, math.MaxInt16, 0, 200_000, false, model.Duplicate, 11},
		{"retry with another large count", 3, math.MaxInt16, 0, 200_001, false, model.SequenceGap, 0},
		{"inside a large batch", 3, math.MaxInt16, 1 << 16, 1, false, model.SequenceGap, 0},
		{"after a large batch", 3, math.MaxInt16, 200_000, 1<<16 + 1, false, model.Appended, 200_011},
	} {
		a := epochAppend(step.id, step.epoch, step.first, step.count)
		a.MayResume = step.mayResume
		check(t, step.name, b.append(s, a).Outcome, step.want)
		check(t, step.name+": offset", a.BaseOffset, step.offset)
	}

	const epochWindowBatches = 16
	for first := range int32(epochWindowBatches) {
		b.append(s, epochAppend(1, 1, 3+first, 1))
	}
	check(t, "stored before the window", b.append(s, epochAppend(1, 1, 0, 3)).Outcome, model.SequenceExpired)
	check(t, "never stored", b.append(s, epochAppend(1, 1, math.MaxInt32, 1)).Outcome, model.SequenceGap)

	flagged := uint64(dedup.NewRecordSequence(1, 3+epochWindowBatches, 1))
	check(t, "native batch with the flag", b.appendIdempotent(s, 1, flagged, "x").Outcome, model.SequenceGap)
	check(t, "native producer with the same ID", b.appendIdempotent(s, 1, 0, "x").Outcome, model.Appended)
	check(t, "after the native batch", b.append(s, epochAppend(1, 1, 3+epochWindowBatches, 1)).Outcome, model.Appended)
}
