package queue

import (
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard/shardtest"
	"felix/wal/record"
)

// testHistory is 2, 3 and then 4 shards with modulo routing.
var testHistory = model.KeyHistory{Growths: []model.Growth{{FromShards: 2, ToShards: 3}, {FromShards: 3, ToShards: 4}}}

func TestFinalReportEndsTheRequests(t *testing.T) {
	const moved, other = 2, 14 // both hashes have the shards 0, 2 and 2
	h := &handover{history: testHistory, shard: 2, homes: map[uint32]*formerHome{}}
	shardtest.Check(t, "held without a report", h.isHeld(moved, 0), true)
	former := h.homes[0]
	former.update(&handoverResponse{FinalEpoch: 2, ListsAllEpochs: true, Keys: []uint64{moved}, Epochs: []uint8{1}})
	shardtest.Check(t, "listed key is held", h.isHeld(moved, 0), true)
	shardtest.Check(t, "other key is held", h.isHeld(other, 0), false)

	former.update(&handoverResponse{FinalEpoch: 2, ListsAllEpochs: true})
	former.isAwaited, h.dueMicros = false, 0
	shardtest.Check(t, "held after the final report", h.isHeld(moved, 1<<40), false)
	shardtest.Check(t, "time of the next request", h.dueMicros, 0)
}

func TestReportOmitsTheHighestEpochsAboveItsLimit(t *testing.T) {
	state := queuestate.New(5)
	next := record.Offset(1)
	write := func(_ int, change []byte) {
		state.Apply(next, change)
		next++
	}
	write(0, state.NewGroup("g", 0).AppendConfig(nil, &queuestate.Config{Ordering: queuestate.OrderingKey}))
	g := state.Group("g")
	// From shard 0, hash 2 arrives in shard 2 in epoch 1, and the hashes 6 and 18 arrive in epoch 2.
	scanned := []queuestate.ScannedRecord{{KeyHash: 6}, {KeyHash: 18}, {KeyHash: 2}, {KeyHash: 12}}
	for i := range scanned {
		scanned[i].Offset = g.NextOffset + record.Offset(i)
	}
	g.Admit(new(queuestate.Plan), queuestate.Admission{Scanned: scanned, ScannedTo: 4, MaxAdmitted: 10}, write)

	for maxKeys, want := range []struct{ keys, epoch int }{{0, 0}, {1, 1}, {1, 1}, {3, 2}} {
		q := &handoverRequest{ToShard: 2, MaxKeys: maxKeys}
		keys, epoch := q.departedKeys(g, 0, testHistory, []record.Offset{4, 4}, 4)
		shardtest.Check(t, "listed keys", len(keys), want.keys)
		shardtest.Check(t, "listed epoch", epoch, want.epoch)
	}
}
