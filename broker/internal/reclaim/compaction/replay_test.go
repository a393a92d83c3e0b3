package compaction_test

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
	"felix/netio/kafkabatch"
	"felix/netio/wire"
	"felix/wal/record"
)

func TestReplayOfAHistoryWithOneRecordRuns(t *testing.T) {
	const keys = 1000
	b := shardtest.Open(t, shardtest.Options{Cores: 1}, shardtest.OnSimulatedDisk())
	settings := model.Compaction{Policy: model.CleanupCompact, DeleteRetention: -1}
	s := b.Stream(model.StreamConfig{Name: "table", Durable: true, Compaction: settings}).Shards()[0]
	cleaner := compactiontest.Start(b, 1<<20)
	publish := func(updates ...string) {
		b.Advance(time.Second)
		a := compactiontest.Updates(updates...)
		a.Compressed, _ = kafkabatch.Compress(nil, kafkabatch.CodecZstd, a.Records, true)
		shardtest.Check(t, "outcome", b.Publish(s, a).Outcome, model.Appended)
		b.On(s, func(*core.Loop) {})
	}
	var updates []string
	for i := range keys {
		updates = append(updates, fmt.Sprint(i), "value", "deleted", "")
	}
	publish("deleted", "value")
	oldestMicros := s.Durable().ContentsOffCore().FirstTimeMicros
	publish(updates...)
	for range 2 { // the second pass removes the tombstone
		b.Advance(time.Second)
		shardtest.Check(t, "error", cleaner.Compact(t.Context(), s), nil)
	}
	shardtest.Check(t, "oldest record is newer", s.Durable().ContentsOffCore().FirstTimeMicros > oldestMicros, true)

	sub := &fanout.Subscription{Policy: fanout.CatchUp, QueueFrames: 1}
	var lag uint64
	b.On(s, func(l *core.Loop) {
		s.Topic().Subscribe(l, sub, record.Start{Kind: record.StartEarliest})
		lag = inspect.Subscription(s, sub).LagRecords
		s.Topic().Start(l, sub)
	})
	defer b.On(s, func(l *core.Loop) { s.Topic().Unsubscribe(l, sub) })
	shardtest.Check(t, "lag", lag, keys)
	var frames []*fanout.Frame
	defer func() { fanout.ReleaseAll(frames) }()
	for sub.Stats().Position < 2*keys+1 {
		shardtest.Check(t, "error", sub.Wait(t.Context()), nil)
		shardtest.Check(t, "error", sub.Err(), nil)
		frames = sub.TakeFrames(frames, 1<<20)
		if sub.NeedsRefill() {
			b.On(s, func(l *core.Loop) { s.Topic().Refill(l, sub) })
		}
	}
	slabs := 1
	for i, f := range frames {
		shardtest.Check(t, "frame", fmt.Sprint(f.Start(), f.BaseOffset, f.RecordCount),
			fmt.Sprint(2*i, 2*i+1, min(keys-i, 1)))
		if i > 0 && !fanout.AdjacentInMemory(frames[i-1], f) {
			slabs++
		}
	}
	_, directory, err := s.Log().Directory()
	shardtest.Check(t, "error", err, nil)
	shardtest.Check(t, "slabs", slabs, len(directory.Chunks)+1)

	// A compressed batch of the live log reports the removed offsets before it.
	publish(updates[:200]...)
	format := fanout.Format{KeepsCompressed: true, CompactedBefore: sub.CompactedBefore}
	live, err := s.Log().EncodeFrames(2*keys, 0, format, 1000, 1<<20)
	defer fanout.ReleaseAll(live)
	shardtest.Check(t, "error", err, nil)
	_, compressed := wire.SplitCompressed(live[0].Compressed())
	shardtest.Check(t, "live frame", fmt.Sprint(live[0].RemovedBefore(), kafkabatch.RecordCount(compressed)), "1 100")
}
