package compaction_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/core/await"
	"felix/fanout"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

// An update is a published record. An empty value is a tombstone.
type update struct {
	offset     record.Offset
	key, value string
}

// A table is a compacted shard together with the records that it should have.
type table struct {
	*shardtest.Broker
	disk        shardtest.Durable
	settings    model.Compaction
	memoryBytes int64
	cleaner     *compaction.Cleaner
	shard       *shard.Shard
	want        []update
}

func newTable(t *testing.T, settings model.Compaction, memoryBytes int64) *table {
	tb := &table{disk: shardtest.OnSimulatedDisk(), settings: settings, memoryBytes: memoryBytes}
	tb.open(t)
	return tb
}

func (tb *table) open(t testing.TB) {
	tb.Broker = shardtest.Open(t, shardtest.Options{Cores: 1, Setup: cache.Register}, tb.disk)
	tb.shard = tb.Stream(model.StreamConfig{Name: "table", Durable: true, Compaction: tb.settings}).Shards()[0]
	tb.cleaner = compactiontest.Start(tb.Broker, tb.memoryBytes)
}

func (tb *table) crash() {
	now := time.Duration(tb.Clock.Load())
	tb.disk = tb.disk.CrashImage()
	tb.Close()
	tb.open(tb.T)
	tb.Advance(now)
}

func (tb *table) put(codec kafkabatch.Codec, keysAndValues ...string) {
	a := compactiontest.Updates(keysAndValues...)
	a.Compressed, _ = kafkabatch.Compress(nil, codec, a.Records, true)
	shardtest.Check(tb.T, "outcome", tb.Publish(tb.shard, a).Outcome, model.Appended)
	for i := range record.Offset(a.RecordCount) {
		tb.want = append(tb.want, update{a.BaseOffset + i, keysAndValues[2*i], keysAndValues[2*i+1]})
	}
	tb.On(tb.shard, func(*core.Loop) {})
}

func (tb *table) compact() {
	tb.T.Helper()
	if err := tb.cleaner.Compact(tb.T.Context(), tb.shard); err != nil {
		tb.T.Fatal(err)
	}
}

func (tb *table) forgetSuperseded() {
	latest := map[string]record.Offset{}
	for _, u := range tb.want {
		latest[u.key] = u.offset
	}
	tb.want = slices.DeleteFunc(tb.want, func(u update) bool { return u.offset < latest[u.key] })
}

func (tb *table) read(from, to record.Offset, maxRecords, maxBytes int) (all []update) {
	tb.T.Helper()
	for from < to {
		page, next, err := tb.shard.Log().Read(from, to, maxRecords, maxBytes)
		if trimmed, ok := errors.AsType[*fanout.CursorError](err); ok &&
			tb.settings.Policy == model.CleanupCompactDelete {
			return tb.read(trimmed.Available, to, maxRecords, maxBytes)
		}
		if err != nil || next <= from || next > to {
			tb.T.Fatalf("a read of [%d, %d) ended at %d: %v", from, to, next, err)
		}
		for _, r := range page {
			key, _, value := r.Split()
			all = append(all, update{r.Offset, string(key), string(value)})
		}
		from = next
	}
	return all
}

func (tb *table) offsets() string {
	contents := tb.shard.Log().Contents()
	var offsets []record.Offset
	for _, u := range tb.read(contents.Start, contents.End, 0, 0) {
		offsets = append(offsets, u.offset)
	}
	return fmt.Sprint(offsets)
}

// awaitOffsets lets time pass in steps of a second until the shard has the given offsets.
func (tb *table) awaitOffsets(want string) {
	tb.T.Helper()
	await.Poller{Timeout: 20 * time.Second, Interval: time.Millisecond}.Until(tb.T, "the offsets are "+want,
		func() bool {
			tb.Advance(time.Second)
			return tb.offsets() == want
		})
}

func TestRandomUpdatesLeaveTheLatestRecords(t *testing.T) {
	for seed := range shardtest.Iterations(3, 8, 100) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			// The smallest memory limit overflows both the table and the bitmap.
			tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, []int64{1 << 9, 1 << 13, 1 << 20}[seed%3])
			var start record.Offset
			for range 8 {
				for range r.IntN(12) {
					tb.put(kafkabatch.Codec(r.IntN(5)), randomUpdates(r)...)
				}
				tb.compact()
				tb.forgetSuperseded()
				end := tb.shard.Log().Contents().End
				between := func(from record.Offset) record.Offset { return from + record.Offset(r.IntN(int(end-from)+1)) }
				if r.IntN(3) == 0 {
					tb.put(kafkabatch.CodecNone, randomUpdates(r)...)
					end = tb.shard.Log().Contents().End
					start = between(start)
					tb.Trim(tb.shard, start)
				}
				if r.IntN(3) == 0 {
					tb.crash()
				}
				shardtest.Check(t, "start", tb.shard.Log().Contents().Start, start)
				for from, to, i := start, end, 0; i < 8; i++ {
					want := slices.DeleteFunc(slices.Clone(tb.want), func(u update) bool { return u.offset < from || u.offset >= to })
					if got := tb.read(from, to, r.IntN(20), r.IntN(4000)); !slices.Equal(got, want) {
						t.Fatalf("[%d, %d) has %.8v, want %.8v", from, to, got, want)
					}
					from = between(start)
					to = between(from)
				}
			}
		})
	}
}

func randomUpdates(r *rand.Rand) (keysAndValues []string) {
	for range 1 + r.IntN(30) {
		key := strings.Repeat("k", r.IntN(150))
		value := strings.Repeat(fmt.Sprint(r.IntN(10)), []int{0, 1, 20, 200, 200, 3000}[r.IntN(6)])
		keysAndValues = append(keysAndValues, key, value)
	}
	return keysAndValues
}

func TestMinimumLagAndTombstoneRetention(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact, MinLag: time.Hour}, 1<<20)
	tb.put(kafkabatch.CodecNone, "a", "1", "b", "1", "b", "2")
	tb.Advance(30 * time.Minute)
	tb.put(kafkabatch.CodecNone, "a", "")
	for _, step := range []struct {
		wait time.Duration
		want string
	}{
		{29 * time.Minute, "[0 1 2 3]"},
		{2 * time.Minute, "[0 2 3]"},
		{100 * time.Hour, "[2 3]"}, // the retention starts with this pass
		{23 * time.Hour, "[2 3]"},
		{2 * time.Hour, "[2]"},
	} {
		tb.Advance(step.wait)
		tb.compact()
		shardtest.Check(t, fmt.Sprint("offsets after another ", step.wait), tb.offsets(), step.want)
		tb.crash()
	}
}

func TestDeadlinesNeedNoWrites(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact, MaxLag: 1000 * time.Hour}, 1<<20)
	tb.put(kafkabatch.CodecNone, "a", "1", "a", "2", "b", strings.Repeat("x", 5000))
	tb.awaitOffsets("[1 2]")
	tb.put(kafkabatch.CodecNone, "a", "") // far below the dirty ratio
	tb.crash()
	tb.Advance(501 * time.Hour)
	tb.awaitOffsets("[2 3]")
	tb.Advance(25 * time.Hour)
	tb.awaitOffsets("[2]")
}

func TestWaitingRetentionReadsNoChunkAgain(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	tb.Advance(time.Hour)
	tb.put(kafkabatch.CodecNone, "a", "expired value")
	tb.compact()
	log := tb.shard.Log()
	now := time.UnixMicro(log.AppendMicros(0)).Add(time.Hour)
	wantStart := func(maxAge time.Duration, want record.Offset) {
		t.Helper()
		start, err := log.RetentionStart(wal.Retention{MaxAge: maxAge}, now)
		if start != want || err != nil {
			t.Errorf("a retention of %v starts at %d, want %d (error: %v)", maxAge, start, want, err)
		}
	}
	wantStart(time.Minute, 1)
	wantStart(2*time.Hour, 0)
	tb.files().InjectFaults(disktest.FailReads)
	wantStart(time.Minute, 1)
	tb.files().InjectFaults(nil)
}

func TestRetentionAndSearchesIncludeTheHistory(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompactDelete}, 1<<20)
	for _, key := range []string{"a", "b", "c", "b"} {
		tb.Advance(100 * time.Hour)
		tb.put(kafkabatch.CodecNone, key, strings.Repeat("x", 900))
	}
	tb.compact()
	offset, _, err := tb.shard.Log().OffsetForTime(tb.shard.Durable().ContentsOffCore().FirstTimeMicros + 1)
	if offset != 2 || err != nil {
		t.Errorf("the search found offset %d: %v", offset, err)
	}
	for _, step := range []struct {
		limit model.Retention
		want  string
	}{
		{model.Retention{MaxAge: 250 * time.Hour}, "[2 3]"},
		{model.Retention{MaxSizeBytes: 1}, "[3]"},
		{model.Retention{MaxAge: time.Second}, "[]"},
	} {
		tb.shard.Stream().SetSettings(model.Settings{Compaction: tb.settings, Retention: step.limit})
		tb.awaitOffsets(step.want)
	}
	tb.compact()
	shardtest.Check(t, "stored bytes", tb.shard.Log().Contents().Bytes, 0)
}

func TestCachedAppendTimeFollowsCompaction(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	var previous int64
	for round := range 3 {
		tb.Advance(time.Minute)
		tb.route(1, "key", "value")
		tb.compact()
		micros := tb.shard.Log().AppendMicros(0)
		if micros <= previous {
			t.Errorf("round %d: the oldest record has the time %d, want more than %d", round, micros, previous)
		}
		shardtest.Check(t, "cached time", tb.shard.Log().AppendMicros(0), micros)
		previous = micros
	}
}
