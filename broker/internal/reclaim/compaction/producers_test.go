package compaction_test

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/shardtest"
	"felix/netio/kafkabatch"
	"felix/wal/record"
)

func TestRetriesAreDetectedAfterTheirRecordsWereRemoved(t *testing.T) {
	for name, prepare := range map[string]func(*shard.Append, uint64){
		"native": func(a *shard.Append, n uint64) { a.Sequence = n },
		"Kafka": func(a *shard.Append, n uint64) {
			a.FromKafka = true
			a.RecordSequence = dedup.NewRecordSequence(0, int32(n), 1)
		},
		"commit": func(a *shard.Append, n uint64) {
			a.Sequence = n
			a.Commit = &shard.Commit{Changes: []shard.StateChange{{Key: []byte("state"), Value: []byte("1")}}}
		},
	} {
		t.Run(name, func(t *testing.T) {
			tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
			send := func(n uint64, want model.Outcome) {
				t.Helper()
				a := compactiontest.Updates("k", "old")
				a.Idempotent, a.ProducerID = true, 7
				prepare(a, n)
				shardtest.Check(t, "outcome", tb.Publish(tb.shard, a).Outcome, want)
				shardtest.Check(t, "offset", a.BaseOffset, record.Offset(2*n))
			}
			for n := range uint64(3) {
				send(n, model.Appended)
				tb.put(kafkabatch.CodecNone, "k", "new")
				if n == 1 {
					tb.crash() // The pass then finds a state that was replayed from the records.
				}
				tb.compact()
				tb.crash()
				send(n, model.Duplicate)
				shardtest.Check(t, "offsets", tb.offsets(), fmt.Sprintf("[%d]", 2*n+1))
			}
		})
	}
}

func TestMessageIDsSurviveCompaction(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	send := func() {
		records := record.AppendWithAttributes(nil, "k", true, record.AppendID(nil, "id"), []byte("old"))
		a := tb.Publish(tb.shard, &shard.Append{Records: records, RecordCount: 1, HasAttributes: true, HasIDs: true})
		shardtest.Check(t, "outcome", a.Outcome, model.Appended)
	}
	tb.put(kafkabatch.CodecNone, "a", "1", "a", "2")
	send()
	tb.put(kafkabatch.CodecNone, "k", "new")
	for range 2 {
		tb.compact()
		tb.crash()
		send()
		shardtest.Check(t, "offsets within the window", tb.offsets(), "[1 2 3]")
	}
	tb.Advance(2*tb.shard.Stream().DedupWindow() + time.Minute)
	tb.awaitOffsets("[1 3]")
}
