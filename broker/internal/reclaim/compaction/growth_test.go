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
	"felix/wal/record"
)

func (tb *table) grow(count uint32) {
	s := tb.shard.Stream()
	s.SetGrowths(append(s.Growths(), model.Growth{FromShards: uint32(len(s.Shards())), ToShards: count}))
	s.Grow(tb.Hosts, slices.Repeat([]uint64{tb.shard.LaneID()}, int(count)), count)
}

// route publishes a record to the shard that its key has in a stream of shardCount shards.
func (tb *table) route(shardCount uint32, key, value string) {
	s := tb.shard.Stream().Shards()[record.ShardOf(record.RoutingModulo, []byte(key), true, shardCount)]
	records := record.AppendWithMeta(nil, record.Meta{IsNull: value == ""}, key, true, nil, []byte(value))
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

// No clock can tell which of a key's records in two shards is the latest, and a tombstone may be all that hides a
// value.
func TestGrownStreamKeepsTheLastRecordOfAKeyInEachShard(t *testing.T) {
	keys := movedKeys(3)
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	tb.route(1, keys[0], strings.Repeat("superseded", 1000))
	tb.route(1, keys[0], "old")
	tb.route(1, keys[1], "old")
	tb.grow(2)
	tb.route(2, keys[0], "new")
	tb.route(2, keys[1], "")
	tb.route(1, keys[2], "") // from a publisher that still uses the old count
	tb.Advance(time.Minute)  // like a clock that is ahead
	tb.route(2, keys[2], "old")
	want := fmt.Sprintf("[%s=new %[1]s=old %s= %[2]s=old %s= %[3]s=old]", keys[0], keys[1], keys[2])
	shardtest.Check(t, "records", fmt.Sprint(tb.compactAll()), want)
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

func TestRetentionUncoversNoValueOfAnEarlierShard(t *testing.T) {
	keys := movedKeys(40)
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompactDelete}, 1<<20)
	tb.route(1, "expired", "old")
	tb.Advance(12 * time.Hour)
	tb.route(1, keys[0], "old")
	tb.grow(2)
	tb.route(2, keys[0], "")
	for i, key := range keys[1:] {
		tb.route(2, key, strings.Repeat("x", 1+i<<8))
	}
	stream := tb.shard.Stream()
	tb.Advance(14 * time.Hour)
	stream.SetSettings(model.Settings{
		Compaction: tb.settings, Retention: model.Retention{MaxAge: day, MaxSizeBytes: 16 << 10},
	})
	shardtest.Check(t, "error", stream.ApplyRetention(t.Context()), nil)
	tb.awaitOffsets("[1]")
	shardtest.Check(t, "has the tombstone", slices.Contains(tb.allRecords(), keys[0]+"="), true)
}

// The tombstones of a grown stream never expire, so their age must not start a pass.
func TestUnchangedShardsAreNotReadAgain(t *testing.T) {
	keys := movedKeys(2)
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	tb.route(1, keys[0], "old")
	tb.grow(2)
	tb.route(2, keys[1], "")
	tb.compactAll()
	before := tb.cleaner.Counters.ReadBytes.Load()
	for range 200 {
		tb.Advance(24 * time.Hour)
		tb.On(tb.shard, func(*core.Loop) {})
	}
	shardtest.Check(t, "bytes read", tb.cleaner.Counters.ReadBytes.Load(), before)
}

func TestPauseKeepsSupersededValues(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	tb.Hosts[0].IsRetentionPaused.Store(true)
	tb.route(1, "key", "old")
	tb.route(1, "key", "new")
	shardtest.Check(t, "records during the pause", fmt.Sprint(tb.compactAll()), "[key=new key=old]")
	tb.Hosts[0].IsRetentionPaused.Store(false)
	shardtest.Check(t, "records after the pause", fmt.Sprint(tb.compactAll()), "[key=new]")
}
