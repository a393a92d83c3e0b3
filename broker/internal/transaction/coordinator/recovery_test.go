package coordinator

import (
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
)

// intactLanes is a Survivors for a recovery that rolls back no data lane.
type intactLanes struct{ Survivors }

func (intactLanes) IsRecovered(*shard.Shard) bool { return false }

func TestParticipantThatTheCatalogNeverHadTearsItsTransaction(t *testing.T) {
	withFixture(t, func(f *fixture) {
		names := f.config.Catalog
		create := func(name string) (id uint64) {
			config := model.StreamConfig{Tenant: "other", Namespace: "n", Name: name, Durable: true, Shards: 1}
			f.must(names.CreateStreamWithParents(f.ctx, config))
			for s := range names.Streams.Each {
				if s.Config.Name == name {
					id = s.ID
				}
			}
			return id
		}
		live, deleted := create("live"), create("deleted")
		f.must(names.Streams.Delete(f.ctx, "other", "n", "deleted"))
		r := &review{Coordinator: f.Coordinator, survivors: intactLanes{}}
		for name, test := range map[string]struct {
			participant txn.Participant
			isTorn      bool
		}{
			"known shard":           {txn.Participant{Kind: txn.Records, Stream: live}, false},
			"deleted stream":        {txn.Participant{Kind: txn.Records, Stream: deleted}, false},
			"unknown stream":        {txn.Participant{Kind: txn.Records, Stream: deleted + 2}, true},
			"unknown shard":         {txn.Participant{Kind: txn.Records, Stream: live, Shard: 1}, true},
			"claims, unknown shard": {txn.Participant{Kind: txn.Claims, Stream: live, Shard: 1}, true},
			"unknown offsets":       {txn.Participant{Kind: txn.Offsets, Group: "readers"}, true},
		} {
			committed := &reviewed{parts: map[txn.Participant]*TornParticipant{}, isDecided: true, hasParticipants: true}
			committed.part(test.participant)
			if got := r.mayBeTorn(committed, false, nil); got != test.isTorn {
				t.Errorf("%s: the transaction counts as torn: %t", name, got)
			}
		}
	})
}
