package compaction_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/netio/kafkabatch"
	"felix/wal/record"
)

// transact stores a transaction with the given number of equal batches.
func (tb *table) transact(d txn.Decision, batches int, keysAndValues ...string) {
	id := txn.ID{Producer: txn.Producer{ID: 1}, Number: uint64(tb.shard.Log().Contents().End) + 1}
	compactiontest.Join(tb.T, tb.shard, id)
	for range batches {
		a := compactiontest.Updates(keysAndValues...)
		a.Transaction = id
		shardtest.Check(tb.T, "outcome", tb.Publish(tb.shard, a).Outcome, model.Appended)
		for i := record.Offset(0); d == txn.Commit && i < record.Offset(a.RecordCount); i++ {
			tb.want = append(tb.want, update{a.BaseOffset + i, keysAndValues[2*i], keysAndValues[2*i+1]})
		}
	}
	compactiontest.End(tb.T, tb.shard, id, d)
	tb.On(tb.shard, func(*core.Loop) {})
}

// checkCommitted compares the readable records with the model, and returns the number of empty pages.
func (tb *table) checkCommitted(maxRecords int) (emptyPages int) {
	tb.T.Helper()
	var got []update
	log := tb.shard.Log()
	for from := record.Offset(0); from < log.StableEnd(); {
		page, next, err := log.Read(from, 0, maxRecords, 0)
		if err != nil || next <= from {
			tb.T.Fatalf("the read at offset %d ends at %d: %v", from, next, err)
		}
		if len(page) == 0 {
			emptyPages++
		}
		for _, r := range page {
			key, _, value := r.Split()
			got = append(got, update{r.Offset, string(key), string(value)})
		}
		from = next
	}
	if !slices.Equal(got, tb.want) {
		tb.T.Fatalf("got %d records that differ from the %d expected records", len(got), len(tb.want))
	}
	return emptyPages
}

// The keys need several rounds, and the index of hidden offsets has become approximate.
func TestAbortedRecordsSupersedeNothing(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 16<<10)
	random := rand.New(rand.NewPCG(1, 2))
	for i := range 2000 {
		var updates []string
		for range 1 + random.IntN(3) {
			updates = append(updates, fmt.Sprint(random.IntN(900)), strings.Repeat(fmt.Sprint(i), random.IntN(4)*30))
		}
		tb.transact([]txn.Decision{txn.Commit, txn.Commit, txn.Abort}[random.IntN(3)], 1, updates...)
	}
	tb.crash()
	shardtest.Check(t, "empty pages", tb.checkCommitted(1), 0)
	tb.checkCommitted(0)
	for tb.shard.Log().HistoryBounds().End < tb.shard.Log().StableEnd() {
		tb.compact()
	}
	tb.forgetSuperseded()
	tb.checkCommitted(0)
	tb.crash()
	tb.checkCommitted(7)
}

func TestReadThroughAbortedRecordsIsLimited(t *testing.T) {
	tb := newTable(t, model.Compaction{}, 1<<20)
	tb.transact(txn.Abort, 1, "a", "1")
	tb.put(kafkabatch.CodecNone, "a", "2")
	tb.transact(txn.Abort, 1, "a", "3")
	tb.put(kafkabatch.CodecNone, "a", "4")
	tb.transact(txn.Abort, 5, "a", strings.Repeat("x", 4<<20))
	tb.put(kafkabatch.CodecNone, "a", "5")
	shardtest.Check(t, "empty pages while the index is exact", tb.checkCommitted(1), 0)
	for range 1100 {
		tb.transact(txn.Commit, 1, slices.Repeat([]string{"a", "6"}, 4)...)
	}
	shardtest.Check(t, "empty pages afterwards", tb.checkCommitted(1), 1)
}
