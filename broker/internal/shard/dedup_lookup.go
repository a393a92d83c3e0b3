package shard

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/wal/record"
)

// This file finds the original of a keyed message in the key's other homes after a growth. See "Added shards"
// in the package documentation.

const (
	// maxLookupIDs limits the IDs of one request. Further batches wait for the next lookup.
	maxLookupIDs = 2 * record.MaxBatchIDs
	// idLookupTimeout limits the attempts to get a response from one shard. The batches that need the
	// response then fail with NoLeader.
	idLookupTimeout = leaderWaitTimeout
	// idLookupPause is the time between two attempts.
	idLookupPause = 10 * time.Millisecond
)

// An idRequest looks up the message IDs that the shard FromShard is about to store.
type idRequest struct {
	FromShard uint32   `json:"from_shard,omitzero"`
	Shards    uint32   `json:"shards,omitzero"` // the stream's shard count at the caller
	IDs       [][]byte `json:"ids,omitzero"`
}

// An idResponse has one result for each ID of an idRequest.
type idResponse struct {
	Results []idResult `json:"results,omitzero"`
	// Drained reports that the IDs of all keys that have left the shard have expired, and that the shard
	// expects no further records of these keys.
	Drained bool `json:"drained,omitzero"`
}

// An idResult has the offset of a committed original, if the shard has found it.
type idResult struct {
	Found  bool          `json:"found,omitzero"`
	Offset record.Offset `json:"offset,omitzero"`
}

// A remoteID identifies a message ID in another shard.
type remoteID struct {
	hash  idHash
	shard uint32
}

// An idLookup holds the results for the batches at the head of Shard.blockedAppends.
type idLookup struct {
	results  map[remoteID]*idResult // a result is nil until the shard has responded
	inFlight bool
}

// currentIDLookup returns the shard's lookup, or nil.
func (s *Shard) currentIDLookup() *idLookup {
	if s.growth == nil {
		return nil
	}
	return s.growth.lookup
}

func (s *Shard) awaitsIDLookup() bool {
	lookup := s.currentIDLookup()
	return lookup != nil && lookup.inFlight
}

// appendOtherHomes appends the other shards that may have the original of the message m of a.
func (s *Shard) appendOtherHomes(homes []uint32, history keyHistory, a *Append, m message) []uint32 {
	first, _ := record.Next(a.Records[m.from:])
	key, _, _ := record.SplitAttributes(first)
	if key == nil {
		key = a.Key
	}
	if !m.hasID || key == nil {
		return homes
	}
	hash := record.KeyHash(key)
	isHome := history.home(hash, len(history.growths)) == s.index
	if !isHome {
		mark, _ := s.latestMark()
		if _, wasHome := history.epochOf(hash, s.index, 0, nil); !wasHome || mark.phase == phaseFinal {
			return homes // The publisher has chosen the shard.
		}
	}
	for epoch := range len(history.growths) + 1 {
		home := history.home(hash, epoch)
		if home == s.index || slices.Contains(homes, home) {
			continue
		}
		if !isHome || s.growth.drainedAt[home] != history.shardCount() {
			homes = append(homes, home)
		}
	}
	return homes
}

// visitRemoteIDs calls visit for each result that a needs from another shard.
func (s *Shard) visitRemoteIDs(history keyHistory, a *Append, visit func(remoteID, message)) {
	var buf [model.MaxGrowths]uint32
	messages, _ := s.host.splitMessages(a.Records)
	for _, m := range messages {
		for _, home := range s.appendOtherHomes(buf[:0], history, a, m) {
			visit(remoteID{m.hash, home}, m)
		}
	}
}

// resolveRemoteIDs reports whether the shard has the results that a, a batch with IDs, needs from other
// shards. If not, it fails a or puts it at the head of the blocked appends.
func (s *Shard) resolveRemoteIDs(l *core.Loop, a *Append) bool {
	history := s.stream.keyHistory()
	if len(history.growths) == 0 {
		return true
	}
	var results map[remoteID]*idResult
	if lookup := s.ensureGrowthState().lookup; lookup != nil && !lookup.inFlight {
		results = lookup.results
	}
	isResolved, hasFailed := true, false
	s.visitRemoteIDs(history, a, func(id remoteID, _ message) {
		if result, wasRequested := results[id]; result == nil {
			isResolved = false
			hasFailed = hasFailed || wasRequested
		}
	})
	switch {
	case hasFailed:
		a.finish(l, model.NoLeader)
	case !isResolved:
		s.blockedAppends.pushFront(a)
		s.host.trackDeadline(l, s, a)
		if !s.awaitsIDLookup() {
			s.startIDLookup(history)
		}
	}
	return isResolved
}

// startIDLookup requests the results for the first blocked appends, and then retries them. It does not block.
func (s *Shard) startIDLookup(history keyHistory) {
	lookup := &idLookup{results: make(map[remoteID]*idResult), inFlight: true}
	s.growth.lookup = lookup
	ids := make(map[uint32][][]byte) // by shard
	for a := s.blockedAppends.first; a != nil && len(lookup.results)+record.MaxBatchIDs <= maxLookupIDs; a = a.next {
		if !a.HasIDs {
			continue
		}
		s.visitRemoteIDs(history, a, func(remote remoteID, m message) {
			if _, isListed := lookup.results[remote]; !isListed {
				first, _ := record.Next(a.Records[m.from:])
				id, _ := record.IDOf(first)
				ids[remote.shard] = append(ids[remote.shard], bytes.Clone(id))
				lookup.results[remote] = nil
			}
		})
	}
	s.host.reads.Spawn(func() {
		responses := make(map[uint32]*idResponse)
		for _, home := range slices.Sorted(maps.Keys(ids)) {
			resp := s.fetchIDsOffCore(home, &idRequest{FromShard: s.index, Shards: history.shardCount(), IDs: ids[home]})
			if resp == nil {
				break
			}
			responses[home] = resp
		}
		_ = s.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
			if s.deleted || s.currentIDLookup() != lookup {
				return
			}
			lookup.inFlight = false
			for home, resp := range responses {
				s.growth.storeIDResults(home, history.shardCount(), ids[home], resp)
			}
			s.OnBackpressureEnded(l)
		}))
	})
}

// storeIDResults adds the response of the shard home to the current lookup.
func (g *growthState) storeIDResults(home, shardCount uint32, ids [][]byte, resp *idResponse) {
	for i, id := range ids {
		remote := remoteID{hashID(id), home}
		if _, isValid := g.lookup.results[remote]; isValid {
			g.lookup.results[remote] = &resp.Results[i]
		}
	}
	if resp.Drained {
		if g.drainedAt == nil {
			g.drainedAt = make(map[uint32]uint32)
		}
		g.drainedAt[home] = shardCount
	}
}

// fetchIDsOffCore repeats q until the leader of the shard home responds. It returns nil after idLookupTimeout.
func (s *Shard) fetchIDsOffCore(home uint32, q *idRequest) *idResponse {
	ctx, cancel := context.WithTimeout(context.Background(), idLookupTimeout)
	defer cancel()
	for ; ctx.Err() == nil && s.ServedLocally() && !s.stream.Deleted(); time.Sleep(idLookupPause) {
		shards := s.stream.Shards()
		if int(home) >= len(shards) {
			continue // The catalog is about to add the shard.
		}
		resp, err := shards[home].callLeader(ctx, RPCRequest{Method: rpcFindIDs, IDs: q})
		if errors.Is(err, core.ErrClosed) {
			break
		}
		if err == nil && resp.IDs != nil && len(resp.IDs.Results) == len(q.IDs) {
			return resp.IDs
		}
	}
	return nil
}

// handleIDsRPC responds to q after a quorum has confirmed the leader. After a nil response, the caller retries.
func (s *Shard) handleIDsRPC(ctx context.Context, q *idRequest) (resp *idResponse, err error) {
	if _, err := s.linearizableEndOffset(ctx); err != nil {
		return nil, err
	}
	if err := s.host.RunOffCore(func(l *core.Loop) { resp = s.findIDs(l, q) }); err != nil {
		return nil, err
	}
	return resp, nil
}

// findIDs computes the response to q, or returns nil if a result is not certain yet.
func (s *Shard) findIDs(l *core.Loop, q *idRequest) *idResponse {
	history := s.stream.keyHistory()
	if s.unavailableErr() != nil || len(history.growths) == 0 || history.shardCount() < q.Shards {
		return nil // A leader that does not know of the growth would store the IDs without a lookup.
	}
	s.advanceGrowth(l)
	from := s.oldestIDOffset(l, s.stream.DedupWindow())
	if s.log != nil {
		from = max(from, s.log.startOffset)
	}
	mark, _ := s.markOf(history.growths[len(history.growths)-1])
	resp := &idResponse{Drained: history.shardCount() == q.Shards && mark.phase == phaseFinal && from >= mark.final}
	resp.Results = make([]idResult, len(q.IDs))
	for i, id := range q.IDs {
		hash := hashID(id)
		offset, found := s.lookUpID(hash, from)
		switch {
		case found && offset >= s.committed:
			return nil
		case found:
			resp.Results[i] = idResult{Found: true, Offset: offset}
		case !s.yieldID(remoteID{hash, q.FromShard}):
			return nil
		}
	}
	return resp
}

// lookUpID returns the offset of an ID in this shard, if it is at least from.
func (s *Shard) lookUpID(hash idHash, from record.Offset) (offset record.Offset, found bool) {
	if s.ids == nil {
		return 0, false
	}
	return s.ids.index.lookup(hash, from)
}

// yieldID reports whether another shard may store an ID that this shard does not have. If both are about to
// store it, the shard with the lower index proceeds, and the other shard repeats its lookup.
func (s *Shard) yieldID(id remoteID) bool {
	lookup := s.currentIDLookup()
	if lookup == nil {
		return true
	}
	if _, isContended := lookup.results[id]; isContended && s.index < id.shard {
		return false
	}
	delete(lookup.results, id)
	return true
}

// addRemoteDuplicate adds the message m to a.Duplicates and returns true if only another shard has its
// original. The IDs of this shard below the offset from have expired.
func (s *Shard) addRemoteDuplicate(a *Append, m message, from record.Offset) bool {
	lookup := s.currentIDLookup()
	if lookup == nil {
		return false
	}
	if _, found := s.lookUpID(m.hash, from); found {
		return false
	}
	var buf [model.MaxGrowths]uint32
	for _, home := range s.appendOtherHomes(buf[:0], s.stream.keyHistory(), a, m) {
		if result := lookup.results[remoteID{m.hash, home}]; result != nil && result.Found {
			a.Duplicates = a.Duplicates.Add(record.Duplicate{
				Index: m.index, Count: m.count, Offset: result.Offset, Shard: home, InOtherShard: true,
			})
			return true
		}
	}
	return false
}
