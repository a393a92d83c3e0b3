package workloads

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/tests/sim"
	"felix/wal/record"
)

// idShard is the shard of the stream "long" that receives message IDs.
const idShard = 2

// The record of an ID is always the same, so VerifyShard detects an ID that is stored twice.
func TestSimulationStoresNoIDTwice(t *testing.T) {
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+max(*sim.Seeds/2, 1); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			sim.Run(t, seed, func(w *sim.World, b *sim.History) {
				p := w.Running()[0]
				_, err := p.Catalog.Streams.Patch(p.Ctx, "t", "n", "long",
					catalog.Patch{Update: func(s *model.Settings) error {
						s.DedupWindow = 12 * time.Hour
						return nil
					}})
				w.Must(err)
				next := new(int)
				idPublisher(b, 0, next)
				idPublisher(b, 21, next)
				idPublisher(b, 22, next)
				randomFaults(w, b)
			})
		})
	}
}

// idPublisher publishes batches of new and repeated message IDs. next is the next new ID of all such clients.
// If producerID is not 0, the batches are idempotent. The client then also resends acknowledged batches, and
// checks that their results do not change.
func idPublisher(b *sim.History, producerID uint64, next *int) {
	var batches [][]byte // by sequence number
	var results []string // of the acknowledged batches
	generation := uint64(0)
	b.RunClient(func(p *sim.Process, rng *rand.Rand) bool {
		first := max(len(results)-rng.IntN(3), 0)
		appends := make([]*shard.Append, 1+rng.IntN(4))
		for i := range appends {
			if first+i == len(batches) {
				b.Locked(func() { batches = append(batches, batchWithIDs(rng, next)) })
			}
			a := &shard.Append{Records: batches[first+i], HasAttributes: true, HasIDs: true}
			for range record.All(a.Records) {
				a.RecordCount++
			}
			a.Idempotent, a.ProducerID, a.Sequence = producerID != 0, producerID+generation<<8, uint64(first+i)
			appends[i] = a
		}
		for i, o := range p.Publish(p.Shard("long", idShard), appends...) {
			switch o {
			case model.Appended, model.Duplicate:
			case model.SequenceGap, model.UnknownProducer:
				if i == 0 { // the shard's log does not have the latest batches, because they stored nothing
					batches, results = nil, nil
					generation++
				}
				return false
			case model.SequenceExpired, model.SequenceReused:
				b.World.T.Errorf("producer %d got %v for sequence %d", appends[i].ProducerID, o, first+i)
				return false
			default:
				return false
			}
			result := expectBatchWithIDs(b, appends[i])
			if first+i == len(results) {
				results = append(results, result)
			} else if producerID != 0 && result != results[first+i] {
				b.World.T.Errorf("a resent batch got %s instead of %s", result, results[first+i])
			}
		}
		return true
	})
}

// batchWithIDs returns up to three records with different IDs, which are either recent or new.
func batchWithIDs(rng *rand.Rand, next *int) (records []byte) {
	id := max(*next-rng.IntN(8), 0)
	for range 1 + rng.IntN(3) {
		headers := record.AppendID(nil, fmt.Sprint(id))
		meta := record.Meta{HasTimestamp: true, TimestampMillis: 1<<50 + int64(id*37%101)} // unordered, in the future
		records = record.AppendWithMeta(records, meta, "", false, headers, nil)
		id += 1 + rng.IntN(2)
	}
	*next = max(*next, id)
	return records
}

// expectBatchWithIDs adds the records of an acknowledged batch to the history, and returns their results.
func expectBatchWithIDs(b *sim.History, a *shard.Append) (results string) {
	index := uint32(0)
	for encoded := range record.All(a.Records) {
		offset, isDuplicate := a.Duplicates.Locate(a.BaseOffset, index)
		b.ExpectRecord(sim.Position{Stream: "long", Shard: idShard, Offset: offset}, string(encoded))
		results += fmt.Sprint("[", offset, " ", isDuplicate, "]")
		index++
	}
	return results
}
