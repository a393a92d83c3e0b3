package queue

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// These tests store the data of a later build beside a stream with all services, and then restart the broker.

// restartWith appends batches to a stream with one record, and calls check after each of two restarts. The second
// call shows that the first start overwrote nothing. Batch.Shard holds only model.LogIDBits.
func restartWith(t *testing.T, batches []wal.Batch, check func(*shardtest.Broker, *shard.Shard)) {
	d, config := shardtest.OnSimulatedDisk(), model.StreamConfig{Name: "s", Durable: true}
	b := openBroker(t, shardtest.Options{}, d)
	s := b.Stream(config).Shards()[0]
	b.Fill(s, 0, 1)
	b.On(s, func(*core.Loop) {
		w := &lane.Writer{Lane: s.Lane().Lane, ID: s.ID()}
		for _, batch := range batches {
			batch.Shard |= s.ID()
			_, err := s.Lane().Log().Append(&batch, wal.OnCommit, w.Token(lane.TokenNoWaiter))
			shardtest.Check(t, "append", err, nil)
		}
	})
	for range 2 {
		shardtest.Check(t, "close", b.Close(), nil)
		b = openBroker(t, shardtest.Options{}, d)
		check(b.Broker, b.Stream(config).Shards()[0])
	}
}

func TestLaterChangelogFormats(t *testing.T) {
	change := func(slot uint8, value string) wal.Batch {
		records := record.Append(nil, append([]byte{slot}, value...))
		return wal.Batch{Kind: wal.KindRecords, Shard: model.ChangelogIDBit, Count: 1, Records: records}
	}
	snapshot := func(slot uint8, value string) wal.Batch {
		return wal.Batch{Kind: wal.KindSnapshotSlot, Shard: model.ChangelogIDBit, Slot: slot, Records: []byte(value)}
	}
	groupSlot := uint8(model.SlotFirstPartition + queuestate.PartitionOf("g"))
	const cacheSlot = model.SlotFirstPartition + changelog.PartitionsPerMachine
	const writerSlot = cacheSlot + changelog.PartitionsPerMachine
	const options = "\x00\x04\x00\x00\x00" // with an unknown flag
	for name, batch := range map[string]wal.Batch{
		"optional change":   change(model.SlotNoOp, "later"),
		"optional slot":     snapshot(9, "later"),
		"change of a kind":  change(model.SlotFirstReserved, "later"),
		"slot of a kind":    snapshot(model.SlotFirstReserved, "later"),
		"cache op":          change(cacheSlot, "\x05\x01\x00k"),
		"cache flag":        change(cacheSlot, "\x09\x01\x00k"),
		"cache snapshot":    snapshot(cacheSlot, "\x03\x00"),
		"write result":      change(writerSlot, "later"),
		"writer snapshot":   snapshot(writerSlot, "later"),
		"group option":      change(groupSlot, "\x0d\x01g"+options+"\x00"),
		"checkpoint option": snapshot(groupSlot, "\x00\x01"+options+"\x01g"+strings.Repeat("\x00", 7)),
	} {
		t.Run(name, func(t *testing.T) {
			isRequired := !strings.HasPrefix(name, "optional")
			restartWith(t, []wal.Batch{batch}, func(b *shardtest.Broker, s *shard.Shard) {
				warnings := fmt.Sprint(b.Warnings)
				shardtest.Check(t, warnings, strings.Contains(warnings, "unknown format"), isRequired)
				outcome := doGroup(t, s, &Poll{MaxRecords: 1}).Outcome
				shardtest.Check(t, outcome.String(), outcome == model.StorageFailed, isRequired)
			})
		})
	}
}

func TestLaterProducerSnapshotStopsIdempotentAppends(t *testing.T) {
	var producerID uint64
	for slot, want := range map[uint8]model.Outcome{model.SlotProducers: model.StorageFailed, 100: model.Appended} {
		later := wal.Batch{Kind: wal.KindSnapshotSlot, Slot: slot, Records: []byte("\x02later")}
		restartWith(t, []wal.Batch{later}, func(b *shardtest.Broker, s *shard.Shard) {
			shardtest.Check(t, "warned", len(b.Warnings) > 0, want != model.Appended)
			producerID++
			a := shardtest.Payloads("a")
			a.Idempotent, a.ProducerID = true, producerID
			shardtest.Check(t, "outcome", b.Publish(s, a).Outcome, want)
		})
	}
}

func TestLaterRecordFormatsAreNotSkippedAsCorrupt(t *testing.T) {
	opaque := func(encoding, codec uint8) []wal.Batch {
		b := wal.Batch{Kind: wal.KindRecords, Base: 1, Count: 1}
		b.SetOpaqueBody([]byte("later"), encoding, codec)
		return []wal.Batch{b}
	}
	for _, batches := range [][]wal.Batch{opaque(wal.EncodingKafkaBatch+1, 1), opaque(wal.EncodingKafkaBatch, 5)} {
		restartWith(t, batches, func(_ *shardtest.Broker, s *shard.Shard) {
			if _, _, err := s.Log().Read(1, 0, 1, 1000); !errors.Is(err, record.ErrUnknownFormat) {
				t.Errorf("the read returned %v", err)
			}
		})
	}
}
