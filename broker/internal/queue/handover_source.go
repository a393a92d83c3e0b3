package queue

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/derived"
	"felix/core"
	"felix/wal/record"
)

// This file computes the reports that a key's former shard sends during a key handover. It keeps no state.
// See handover.go for the protocol.

// A handoverRequest asks a shard about the keys that have moved from it to the shard ToShard.
type handoverRequest struct {
	Group   string `json:"group,omitzero"`
	ToShard uint32 `json:"to_shard,omitzero"`
	// Shards is the stream's shard count at the caller. It identifies the history that numbers the epochs.
	Shards  uint32 `json:"shards,omitzero"`
	MaxKeys int    `json:"max_keys,omitzero"`
	// End repeats the End of an earlier response. Zero selects the shard's current end.
	End record.Offset `json:"end,omitzero"`
}

// A handoverResponse is a report on the committed state of a group. The zero value releases no key.
type handoverResponse struct {
	// FinalEpoch is the highest epoch that is final: the shard expects no further records of earlier
	// epochs, and the group has scanned the existing records of those epochs.
	FinalEpoch int `json:"final_epoch,omitzero"`
	// End is the offset that the group must scan to before the report applies to epochs above FinalEpoch.
	// Scanned reports that the group has reached it. Neither is set during the window of the latest growth.
	End     record.Offset `json:"end,omitzero"`
	Scanned bool          `json:"scanned,omitzero"`
	// Keys holds the sorted hashes of the moved keys that have unsettled records. Keys[i] arrives in the
	// caller's shard in the epoch Epochs[i].
	Keys   []uint64 `json:"keys,omitzero"`
	Epochs []uint8  `json:"epochs,omitzero"`
	// ListsAllEpochs is false if Keys omits epochs above FinalEpoch.
	ListsAllEpochs bool `json:"lists_all_epochs,omitzero"`
	// Starts is the argument of model.KeyHistory.epochOf for this shard. It is set only for a request of the
	// shard to itself, and not during the window of the latest growth.
	Starts []record.Offset `json:"starts,omitzero"`
}

// growthOffsets locates a stream's growths in the log of one shard. Element i of each slice belongs to
// growth i, which begins epoch i+1.
type growthOffsets struct {
	end         record.Offset   // the commit offset, as confirmed by a quorum
	windowEnded bool            // the window of the latest growth has ended
	starts      []record.Offset // the first record after the growth; see model.KeyHistory.epochOf
	final       []record.Offset // the first record after the late period; only for periods that have ended
}

// locateGrowthsOffCore derives the growthOffsets from the shard's marks. It blocks on the loop and a quorum.
func locateGrowthsOffCore(ctx context.Context, s *shard.Shard, growths []model.Growth) (at growthOffsets, err error) {
	var marks []derived.GrowthMark
	if err := s.Host().RunOffCore(func(l *core.Loop) {
		s.Growth().Advance(l)
		for _, growth := range growths {
			if mark, ok := s.Growth().MarkOf(growth); ok && s.ServedLocally() {
				marks = append(marks, mark)
			}
		}
	}); err != nil {
		return at, err
	}
	if len(marks) < len(growths) {
		return at, model.ErrNotLeader
	}
	at.end, err = s.LinearizableHighWatermarkOffCore(ctx)
	if err != nil {
		return at, err
	}
	at.windowEnded = marks[len(marks)-1].Phase != derived.PhaseWindow
	for i, mark := range marks {
		at.starts = append(at.starts, mark.Grown)
		if mark.Phase == derived.PhaseFinal && mark.Final <= at.end && len(at.final) == i {
			at.final = append(at.final, mark.Final)
		}
	}
	return at, nil
}

// handleHandoverRPC responds to q once the state that the response describes is committed.
func handleHandoverRPC(ctx context.Context, s *shard.Shard, q *handoverRequest) (*handoverResponse, error) {
	history := s.Stream().KeyHistory()
	if len(history.Growths) == 0 || history.ShardCount() != q.Shards {
		return new(handoverResponse), nil // One of the brokers has not applied the latest growth yet.
	}
	at, err := locateGrowthsOffCore(ctx, s, history.Growths)
	if err != nil {
		return nil, err
	}
	resp := new(handoverResponse)
	if q.ToShard == s.Index() {
		if at.windowEnded {
			resp.Starts = at.starts
		}
		return resp, nil
	}
	r := Admin{Header: Header{Group: q.Group}, Op: Describe}
	r.inspect = func(gs *consumerGroups, g *queuestate.Group) {
		// Two shards that exchange keys could fill their backlogs with records that wait for each other's scan.
		// To avoid that deadlock, a stalled shard only has to scan the records from before the growth.
		isStalled := history.ExchangesKeys() && gs.handovers.awaitsReport(g) && gs.scanner.isBacklogFull(g)
		*resp = q.report(gs.store, g, history, &at, isStalled)
	}
	described, err := serveAdmin(ctx, s, r)
	if err != nil {
		return nil, err
	}
	if described.Outcome != model.Succeeded {
		return new(handoverResponse), nil
	}
	return resp, nil
}

// report computes the response to q from the current state of g. isStalled reports that the backlog of g is
// full while it waits for another shard.
func (q *handoverRequest) report(
	st *store, g *queuestate.Group, history model.KeyHistory, at *growthOffsets, isStalled bool,
) (resp handoverResponse) {
	// Without key order, the keys of unsettled records are unknown, so all records must be settled.
	scanned := g.Position()
	if g.Config.Ordering == queuestate.OrderingKey {
		scanned = g.NextOffset
	}
	scanned = st.skipHidden(max(scanned, st.startOffset()))
	hasScanned := func(growth int, end record.Offset) bool {
		return scanned >= end || isStalled && scanned >= at.starts[growth]
	}

	latest := len(history.Growths)
	for resp.FinalEpoch < len(at.final) && hasScanned(resp.FinalEpoch, at.final[resp.FinalEpoch]) {
		resp.FinalEpoch++
	}
	end := at.end
	if len(at.final) == latest {
		end = at.final[latest-1]
	}
	if at.windowEnded {
		resp.End = min(cmp.Or(q.End, end), end)
		resp.Scanned = hasScanned(latest-1, resp.End)
	}

	keys, listedEpoch := q.departedKeys(g, st.shard.Index(), history, at.starts, end)
	resp.Keys = slices.Sorted(maps.Keys(keys))
	for _, hash := range resp.Keys {
		resp.Epochs = append(resp.Epochs, keys[hash])
	}
	resp.FinalEpoch = min(resp.FinalEpoch, listedEpoch)
	resp.ListsAllEpochs = listedEpoch == latest
	return resp
}

// departedKeys returns the keys that have unsettled records below end and have since moved to q.ToShard,
// each with the epoch in which it arrived there. If there are more than q.MaxKeys, it omits the highest
// epochs, because their records may be waiting for the lower epochs. listedEpoch is the highest epoch whose
// keys are all listed.
func (q *handoverRequest) departedKeys(
	g *queuestate.Group, fromShard uint32, history model.KeyHistory, starts []record.Offset, end record.Offset,
) (keys map[uint64]uint8, listedEpoch int) {
	keys = make(map[uint64]uint8)
	listedEpoch = len(history.Growths)
	for hash, offset := range g.OldestUnsettledByKey() {
		epoch, isRouted := history.EpochOf(hash, fromShard, offset, starts)
		if !isRouted || offset >= end {
			continue
		}
		for epoch <= listedEpoch && history.Home(hash, epoch) != q.ToShard {
			epoch++
		}
		if known, ok := keys[hash]; epoch <= listedEpoch && (!ok || uint8(epoch) < known) {
			keys[hash] = uint8(epoch)
		}
		for len(keys) > q.MaxKeys {
			listedEpoch--
			maps.DeleteFunc(keys, func(_ uint64, arrival uint8) bool { return int(arrival) > listedEpoch })
		}
		if listedEpoch == 0 {
			break
		}
	}
	return keys, listedEpoch
}
