package moves

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/tests/sim"
	"felix/wal/record"
)

// keyedMessages returns a batch that has one record for each ID.
func keyedMessages(key string, ids ...string) *shard.Append {
	a := &shard.Append{RecordCount: uint32(len(ids)), HasAttributes: true, HasIDs: true}
	for i, id := range ids {
		a.Records = record.AppendWithAttributes(a.Records, key, true, record.AppendID(nil, id), make([]byte, 3000*i))
	}
	return a
}

// expectStored publishes a batch and checks how many of its records were not duplicates.
func (s growthScenario) expectStored(index int, a *shard.Append, want uint32) {
	s.T.Helper()
	p := s.Running()[0]
	o := p.Publish(p.Shard(sim.JobStream, index), a)[0]
	if o != model.Appended && o != model.Duplicate || a.StoredRecordCount() != want {
		s.T.Fatalf("shard %d: %v with %d stored records, want %d", index, o, a.StoredRecordCount(), want)
	}
}

func TestKeyedIDIsStoredOnceAcrossGrowths(t *testing.T) {
	for name, fault := range growthFaults {
		t.Run(name, func(t *testing.T) {
			runGrowthScenario(t, func(s growthScenario) {
				key := keyWithHomes(0, 1, 2)
				s.expectStored(0, keyedMessages(key, "a", "b"), 2)
				s.grow(s.Machines[0], 3)
				fault(s)
				s.AwaitStable()

				first, resent := keyedMessages(key, "a", "c", "b"), keyedMessages(key, "a", "c", "b")
				for _, a := range []*shard.Append{first, resent} {
					a.Idempotent, a.ProducerID = true, 1
					s.expectStored(1, a, 1)
				}
				if !slices.Equal(first.Duplicates, resent.Duplicates) {
					s.T.Errorf("the resent batch has the duplicates %v, want %v", resent.Duplicates, first.Duplicates)
				}
				s.expectStored(0, keyedMessages(key, "c", "d"), 1) // by the old shard count
				s.grow(s.Machines[0], 4)
				s.expectStored(2, keyedMessages(key, "a", "b", "c", "d", "e"), 1)
			})
		})
	}
}

func TestKeyedIDOutlastsTheHandoverAndThenExpires(t *testing.T) {
	runGrowthScenario(t, func(s growthScenario) {
		key := keyWithHomes(0, 1, 2)
		s.expectStored(0, keyedMessages(key, "a"), 1)
		s.grow(s.Machines[0], 4)
		sim.Sleep(shard.DefaultDedupWindow - 10*time.Second)
		s.expectStored(2, keyedMessages(key, "b"), 1)
		s.expectStored(2, keyedMessages(key, "a"), 0)
		sim.Sleep(30 * time.Second)
		s.expectStored(2, keyedMessages(key, "a"), 1)
	})
}

func TestConcurrentPublishesToBothShardsOfAKeyStoreAnIDOnce(t *testing.T) {
	runGrowthScenario(t, func(s growthScenario) {
		key, p := keyWithHomes(0, 1, 2), s.Running()[0]
		s.grow(p.Machine, 3)
		for i := range 40 {
			a, b := keyedMessages(key, fmt.Sprint(i)), keyedMessages(key, fmt.Sprint(i))
			first, _ := p.Shard(sim.JobStream, i%2).AppendOffCore(a)
			sim.Sleep(time.Duration(i) * 50 * time.Microsecond)
			second, _ := p.Shard(sim.JobStream, 1-i%2).AppendOffCore(b)
			x, y := <-first, <-second
			if stored := a.StoredRecordCount() + b.StoredRecordCount(); x != model.Appended || y != x || stored != 1 {
				s.T.Fatalf("ID %d: %v and %v with %d stored records", i, x, y, stored)
			}
		}
	})
}
