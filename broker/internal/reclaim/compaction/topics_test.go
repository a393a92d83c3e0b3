package compaction_test

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/catalog"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/netio/kafkabatch"
)

const day = 24 * time.Hour

// topicSettings returns the settings that a Kafka client stores, given as name=value.
func topicSettings(lines ...string) model.Settings {
	values := model.TopicConfig("cleanup.policy=compact\n" + strings.Join(lines, "\n")).Map()
	return model.Settings{Compaction: catalog.ParseCompaction(values), TopicConfig: model.NewTopicConfig(values)}
}

// A steppedTable is a table whose cleaner runs only in settle, so that a test can tell that nothing was due.
type steppedTable struct {
	*table
	isAtStorageLimit bool
	maxSegmentBytes  int64 // 0 for no limit
	log              strings.Builder
}

func newSteppedTable(t *testing.T, settings model.Settings) *steppedTable {
	tb := &steppedTable{table: &table{settings: settings.Compaction}}
	tb.Broker = shardtest.Open(t, shardtest.Options{Cores: 1}, shardtest.OnSimulatedDisk())
	tb.shard = tb.Stream(model.StreamConfig{Name: "table", Durable: true}).Shards()[0]
	tb.shard.Stream().SetSettings(settings)
	tb.cleaner = compaction.New(compaction.Config{
		Hosts:            tb.Hosts,
		MemoryBytes:      func() int64 { return 1 << 20 },
		BytesPerSec:      func() int64 { return 1 << 50 },
		Elapsed:          func() time.Duration { return time.Duration(tb.Clock.Load()) },
		IsAtStorageLimit: func(string) bool { return tb.isAtStorageLimit },
		MaxSegmentBytes:  func(uint64) int64 { return cmp.Or(tb.maxSegmentBytes, math.MaxInt64) },
		Log:              slog.New(slog.NewTextHandler(&tb.log, nil)),
	})
	tb.Hosts[0].RegisterOffCore(shard.CompactionService, shard.Service{})
	var running sync.WaitGroup
	ctx, stop := context.WithCancel(context.Background())
	running.Go(func() { tb.cleaner.Run(ctx) })
	t.Cleanup(running.Wait)
	t.Cleanup(stop)
	return tb
}

// settle lets time pass, and then runs the jobs that are due.
func (tb *steppedTable) settle(wait time.Duration) {
	tb.Advance(wait)
	for range 2 { // The second job removes the tombstones that have no retention.
		var w shard.HistoryWriter
		tb.On(tb.shard, func(l *core.Loop) { w = tb.shard.Durable().HistoryWriter(l) })
		shardtest.Check(tb.T, "error", tb.cleaner.RunDueJob(w), nil)
	}
}

// The cases are the rules by which Kafka's log cleaner keeps a record, and the limits of these rules.
func TestTopicKeepsWhatKafkaKeeps(t *testing.T) {
	type step struct {
		put  string // records as key=value; the value "large" has 600 KiB
		wait time.Duration
		want string
	}
	native := model.Settings{Compaction: model.Compaction{Policy: model.CleanupCompact}}
	unmarked := native
	unmarked.Retention = model.Retention{MaxAge: model.UnlimitedAge, MaxSizeBytes: model.UnlimitedSize}
	large := []step{{"a=large", 0, "[0]"}, {"a=large", time.Minute, "[0 1]"}, {"a=large", 0, "[0 1 2]"}}
	for name, test := range map[string]struct {
		settings                   model.Settings
		isAtStorageLimit, isWarned bool
		maxSegmentBytes            int64
		steps                      []step
	}{
		"native stream":               {settings: native, steps: []step{{"a=1 a=2", 16 * time.Second, "[1]"}}},
		"topic of an earlier release": {settings: unmarked, steps: []step{{"a=1 a=2", day, "[0 1]"}}},
		"idle topic":                  {settings: topicSettings(), steps: []step{{"a=1 a=2 a=", 100 * day, "[0 1 2]"}}},
		"default segment.ms": {settings: topicSettings(), steps: []step{
			{"a=1 a=2", 6 * day, "[0 1]"}, {"a=3 a=4", 2 * day, "[0 1 2 3]"}, {"a=5", 0, "[1 2 3 4]"},
		}},
		"segment.ms": {settings: topicSettings("segment.ms=60000"), steps: []step{
			{"a=1 a=2", 50 * time.Second, "[0 1]"}, {"b=1", time.Hour, "[0 1 2]"}, {"a=3 a=4", 0, "[1 2 3 4]"},
		}},
		"default segment.bytes": {settings: topicSettings(), steps: append(large, step{"a=large", day, "[0 1 2 3]"})},
		"segment.bytes": {
			settings: topicSettings("segment.bytes=1048576", "min.cleanable.dirty.ratio=0"),
			steps:    append(large, step{"a=large", time.Minute, "[1 2 3]"}),
		},
		"minimum lag": {settings: topicSettings("segment.ms=1", "min.compaction.lag.ms=3600000"), steps: []step{
			{"a=1 a=2", time.Minute, "[0 1]"}, {"b=1", 58 * time.Minute, "[0 1 2]"}, {"", 2 * time.Minute, "[1 2]"},
		}},
		"minimum lag below segment.ms": {
			settings: topicSettings("min.compaction.lag.ms=1000"), steps: []step{{"a=1 a=2", day, "[0 1]"}},
		},
		"maximum lag": {settings: topicSettings("max.compaction.lag.ms=3600000"), steps: []step{
			{"a=1 a=2", 59 * time.Minute, "[0 1]"}, {"a=3 a=4", 2 * time.Minute, "[1 2 3]"}, {"", time.Hour, "[3]"},
		}},
		"dirty ratio omits the active segment": {settings: topicSettings("segment.ms=1000"), steps: []step{
			{"a=large", time.Minute, "[0]"}, {"a=1", time.Minute, "[0 1]"},
			{"b=large c=large", time.Minute, "[0 1 2 3]"},
		}},
		"delete.retention.ms starts after the active segment": {
			settings: topicSettings("segment.ms=1000", "delete.retention.ms=3600000"),
			steps: []step{
				{"a=1 a=", day, "[0 1]"}, {"b=1", 0, "[1 2]"},
				{"", 59 * time.Minute, "[1 2]"}, {"", 2 * time.Minute, "[2]"},
			},
		},
		"last tombstone": {
			settings: topicSettings("max.compaction.lag.ms=1000", "delete.retention.ms=0"),
			steps: []step{
				{"a=1 b=1 c= b=", time.Minute, "[0 3]"}, {"", 100 * day, "[0 3]"}, {"c=1", time.Minute, "[0 4]"},
			},
		},
		"filling disk": {settings: topicSettings(), maxSegmentBytes: 1, isWarned: true, steps: []step{
			{"a=1 a=2", day, "[0 1]"}, {"b=large", 0, "[1 2]"},
		}},
		"filling disk with much free space": {settings: topicSettings(), maxSegmentBytes: 1 << 20, steps: []step{
			{"a=1 a=2", day, "[0 1]"}, {"b=large", 0, "[0 1 2]"},
		}},
		"storage quota": {settings: topicSettings(), isAtStorageLimit: true, isWarned: true, steps: []step{
			{"a=1 a=2", day, "[0 1]"}, {"b=large", 0, "[1 2]"},
		}},
	} {
		t.Run(name, func(t *testing.T) {
			tb := newSteppedTable(t, test.settings)
			tb.isAtStorageLimit, tb.maxSegmentBytes = test.isAtStorageLimit, test.maxSegmentBytes
			for i, step := range test.steps {
				var pairs []string
				for update := range strings.FieldsSeq(step.put) {
					key, value, _ := strings.Cut(update, "=")
					pairs = append(pairs, key, strings.ReplaceAll(value, "large", strings.Repeat("x", 600<<10)))
				}
				if pairs != nil {
					tb.put(kafkabatch.CodecNone, pairs...)
				}
				tb.settle(step.wait)
				shardtest.Check(t, fmt.Sprint("offsets after step ", i), tb.offsets(), step.want)
			}
			shardtest.Check(t, "warning", strings.Contains(tb.log.String(), "recent records"), test.isWarned)
		})
	}
}

func TestPassesOfTopicAreSpaced(t *testing.T) {
	tb := newSteppedTable(t, topicSettings("segment.ms=60000", "min.cleanable.dirty.ratio=0"))
	for range 120 {
		tb.put(kafkabatch.CodecNone, "a", "1")
		tb.settle(time.Second)
	}
	shardtest.Check(t, "passes", tb.cleaner.Counters.Passes.Load(), 4)
}

func TestForcedPassIncludesTheActiveSegment(t *testing.T) {
	tb := newSteppedTable(t, topicSettings())
	tb.put(kafkabatch.CodecNone, "a", "1", "a", "2")
	tb.compact()
	shardtest.Check(t, "offsets", tb.offsets(), "[1]")
}

func TestRetentionOfGrownTopicDoesNotWaitForTheActiveSegment(t *testing.T) {
	settings := topicSettings("cleanup.policy=compact,delete")
	settings.Retention.MaxAge = day
	tb := newTable(t, settings.Compaction, 1<<20)
	tb.shard.Stream().SetSettings(settings)
	tb.put(kafkabatch.CodecNone, "a", "1")
	tb.grow(2)
	tb.Advance(12 * time.Hour)
	tb.put(kafkabatch.CodecNone, "b", "1", "b", "2")
	tb.Advance(14 * time.Hour)
	tb.awaitOffsets("[1 2]")
}

func TestAbortedTransactionsShrinkTheActiveSegment(t *testing.T) {
	defer func(limit int) { *compaction.MaxSparedAborts = limit }(*compaction.MaxSparedAborts)
	*compaction.MaxSparedAborts = 2
	tb := newSteppedTable(t, topicSettings())
	for _, want := range []uint64{0, 0, 1} {
		tb.transact(txn.Abort, 1, "a", strings.Repeat("x", 300<<10))
		tb.settle(time.Minute)
		shardtest.Check(t, "passes", tb.cleaner.Counters.Passes.Load(), want)
	}
}
