package compaction_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/core/await"
	"felix/wal/record"
)

func (tb *table) grow(count uint32) {
	s := tb.shard.Stream()
	s.SetGrowths(append(s.Growths(), model.Growth{FromShards: uint32(len(s.Shards())), ToShards: count}))
	s.Grow(tb.Hosts, slices.Repeat([]uint64{tb.shard.LaneID()}, int(count)), count)
}

// route publishes a record to the shard that its key has in a stream of shardCount shards.
func (tb *table) route(shardCount uint32, meta record.Meta, key, value string) {
	meta.IsNull = value == ""
	s := tb.shard.Stream().Shards()[record.ShardOf(record.RoutingModulo, []byte(key), true, shardCount)]
	records := record.AppendWithMeta(nil, meta, key, true, nil, []byte(value))
	tb.Advance(time.Millisecond)
	tb.Publish(s, &shard.Append{HasAttributes: true, RecordCount: 1, Records: records})
	tb.On(s, func(*core.Loop) {})
}

// compactAll compacts all shards for several days, and returns allRecords.
func (tb *table) compactAll() []string {
	shards := tb.shard.Stream().Shards()
	for range 6 {
		tb.Advance(48 * time.Hour)
		for _, tb.shard = range slices.Backward(shards) {
			tb.compact()
		}
	}
	return tb.allRecords()
}

// allRecords returns the records of all shards as sorted "key=value" strings. It reads the newest shard first.
func (tb *table) allRecords() (records []string) {
	for _, tb.shard = range slices.Backward(tb.shard.Stream().Shards()) {
		for _, u := range tb.read(0, tb.shard.Log().Contents().End, 0, 0) {
			records = append(records, u.key+"="+u.value)
		}
	}
	slices.Sort(records)
	return records
}

func TestGrowthLeavesOneRecordPerKey(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<13)
	var want []string
	for i := range 60 {
		tb.route(1, record.Meta{}, fmt.Sprint(i), "old")
	}
	tb.grow(2)
	for i := range 30 {
		tb.route(2, record.Meta{}, fmt.Sprint(i), "old")
	}
	tb.grow(3)
	for i := range 60 {
		value := []string{"", "new", "old"}[i%3]
		if value != "old" || i < 30 {
			tb.route(3, record.Meta{}, fmt.Sprint(i), value)
		}
		if value != "" {
			want = append(want, fmt.Sprint(i, "=", value))
		}
	}
	slices.Sort(want)
	got := tb.compactAll()
	shardtest.Check(t, "records", fmt.Sprint(got), fmt.Sprint(want))
}

func TestTombstoneStaysWhileAnotherShardHasAValue(t *testing.T) {
	moved := movedKeys(3)
	fromKafka := record.Meta{HasTimestamp: true}
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	tb.route(1, fromKafka, moved[0], "old")
	tb.grow(2)
	tb.route(2, fromKafka, moved[0], "")
	tb.route(2, record.Meta{}, moved[1], "old")
	tb.route(1, record.Meta{}, moved[1], "") // from a publisher that still uses the old count
	tb.route(2, fromKafka, moved[2], "")     // no shard needs this tombstone
	want := []string{moved[0] + "=", moved[0] + "=old", moved[1] + "=", moved[1] + "=old"}
	shardtest.Check(t, "records", fmt.Sprint(tb.compactAll()), fmt.Sprint(want))
}

// A standalone broker may have been restored from a cluster, in which the two shards had different leaders.
func TestStandaloneBrokerKeepsALateUpdateWithinTheSkew(t *testing.T) {
	key := movedKeys(1)[0]
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	tb.grow(2)
	tb.route(1, record.Meta{}, key, "late")
	tb.route(2, record.Meta{}, key, "moved")
	shardtest.Check(t, "records", fmt.Sprint(tb.compactAll()), fmt.Sprint([]string{key + "=late", key + "=moved"}))
}

// movedKeys returns keys that a growth from one shard to two moves.
func movedKeys(count int) (moved []string) {
	for i := 10; len(moved) < count; i++ {
		if record.ShardOf(record.RoutingModulo, fmt.Append(nil, i), true, 2) == 1 {
			moved = append(moved, fmt.Sprint(i))
		}
	}
	return moved
}

func TestDeletedKeyIsErasedAfterItReturnsToItsFirstShard(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	for i, key := range movedKeys(20) {
		tb.route(1, record.Meta{}, key, strings.Repeat("x", 1<<i))
	}
	tb.grow(2)
	for _, key := range movedKeys(20) {
		tb.route(2, record.Meta{}, key, "")
	}
	tb.grow(3)
	shardtest.Check(t, "records", len(tb.compactAll()), 0)
}

func TestRetentionUncoversNoValueOfAnEarlierShard(t *testing.T) {
	keys := movedKeys(40)
	// With these settings, only retention can start a pass.
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompactDelete, MinDirtyRatio: 1}, 1<<20)
	tb.route(1, record.Meta{}, keys[0], "untouched")
	tb.compact()
	tb.route(1, record.Meta{}, keys[1], "old")
	tb.route(1, record.Meta{}, keys[2], "old")
	tb.grow(2)
	tb.route(2, record.Meta{}, keys[1], "")
	tb.route(2, record.Meta{}, keys[2], "new")
	for _, key := range keys[3:] {
		tb.route(2, record.Meta{}, key, strings.Repeat("x", 8<<10))
	}
	stream := tb.shard.Stream()
	stream.SetSettings(model.Settings{Compaction: tb.settings, Retention: model.Retention{MaxSizeBytes: 16 << 10}})
	await.Poller{Timeout: 20 * time.Second, Interval: time.Millisecond}.Until(t, "retention has run", func() bool {
		tb.Advance(time.Second)
		return stream.Shards()[1].Log().Contents().Start > 0
	})
	shardtest.Check(t, "offsets of the first shard", tb.offsets(), "[0]")
}

func TestUnchangedShardsAreNotReadAgain(t *testing.T) {
	key := movedKeys(1)[0]
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	tb.route(1, record.Meta{}, key, "old")
	tb.grow(2)
	tb.compactAll()
	before := tb.cleaner.Counters.ReadBytes.Load()
	for range 200 {
		tb.Advance(24 * time.Hour)
		tb.On(tb.shard, func(*core.Loop) {})
	}
	shardtest.Check(t, "bytes read", tb.cleaner.Counters.ReadBytes.Load(), before)
	tb.route(2, record.Meta{}, key, "")
	await.Poller{Timeout: 20 * time.Second, Interval: time.Millisecond}.Until(t, "the key is erased", func() bool {
		tb.Advance(time.Hour)
		return len(tb.allRecords()) == 0
	})
}

func TestPauseKeepsTheValuesOfEarlierShards(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	key := movedKeys(1)[0]
	tb.route(1, record.Meta{}, key, "old")
	tb.compactAll()
	tb.grow(2)
	tb.route(2, record.Meta{}, key, "new")
	tb.Hosts[0].IsRetentionPaused.Store(true)
	shardtest.Check(t, "records during the pause", fmt.Sprint(tb.compactAll()), fmt.Sprintf("[%s=new %[1]s=old]", key))
	tb.Hosts[0].IsRetentionPaused.Store(false)
	shardtest.Check(t, "records after the pause", fmt.Sprint(tb.compactAll()), fmt.Sprintf("[%s=new]", key))
}
