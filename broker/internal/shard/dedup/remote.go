package dedup

import (
	"bytes"
	"iter"
	"slices"

	"felix/broker/internal/base/model"
	"felix/wal/record"
)

// This file finds the original of a keyed message in the key's other homes after a growth. See "Added shards"
// in the package documentation.

// MaxLookupIDs limits the IDs of one request. Further batches wait for the next lookup.
const MaxLookupIDs = 2 * record.MaxBatchIDs

// An IDRequest looks up the message IDs that the shard FromShard is about to store.
type IDRequest struct {
	FromShard uint32   `json:"from_shard,omitzero"`
	Shards    uint32   `json:"shards,omitzero"` // the stream's shard count at the caller
	IDs       [][]byte `json:"ids,omitzero"`
}

// An IDResponse has one result for each ID of an IDRequest.
type IDResponse struct {
	Results []IDResult `json:"results,omitzero"`
	// Drained reports that the IDs of all keys that have left the shard have expired, and that the shard
	// expects no further records of these keys.
	Drained bool `json:"drained,omitzero"`
}

// An IDResult has the offset of a committed original, if the shard has found it.
type IDResult struct {
	Found  bool          `json:"found,omitzero"`
	Offset record.Offset `json:"offset,omitzero"`
}

// A remoteID identifies a message ID in another shard.
type remoteID struct {
	hash  idHash
	shard uint32
}

// Remote holds a leader's knowledge of the message IDs in the other shards of its stream. It has at most one lookup,
// which covers the first batches that wait at the shard.
type Remote struct {
	shard   uint32
	history model.KeyHistory // from the latest call of Resolve
	isFinal bool             // likewise

	results  map[remoteID]*IDResult // nil without a lookup; a result is nil until its shard has responded
	inFlight bool
	// drainedAt has, by shard index, the shard count for which that shard has reported IDResponse.Drained.
	drainedAt map[uint32]uint32
}

// NewRemote returns the state for the shard with the given index.
func NewRemote(shard uint32) *Remote {
	return &Remote{shard: shard, drainedAt: make(map[uint32]uint32)}
}

// InFlight reports whether a lookup has begun and is not complete. r may be nil.
func (r *Remote) InFlight() bool { return r != nil && r.inFlight }

// appendOtherHomes appends the other shards that may have the original of the message m of b.
func (r *Remote) appendOtherHomes(homes []uint32, b *Batch, m message) []uint32 {
	first, _ := record.Next(b.records[m.from:])
	key, _, _ := record.SplitAttributes(first)
	if key == nil {
		key = b.key
	}
	if !m.hasID || key == nil {
		return homes
	}
	hash := record.KeyHash(key)
	isHome := r.history.Home(hash, len(r.history.Growths)) == r.shard
	if !isHome {
		if _, wasHome := r.history.EpochOf(hash, r.shard, 0, nil); !wasHome || r.isFinal {
			return homes // The publisher has chosen the shard.
		}
	}
	for epoch := range len(r.history.Growths) + 1 {
		home := r.history.Home(hash, epoch)
		if home == r.shard || slices.Contains(homes, home) {
			continue
		}
		if !isHome || r.drainedAt[home] != r.history.ShardCount() {
			homes = append(homes, home)
		}
	}
	return homes
}

// visitIDs calls visit for each result that b needs from another shard.
func (r *Remote) visitIDs(b *Batch, visit func(remoteID, message)) {
	var buf [model.MaxGrowths]uint32
	for _, m := range b.messages {
		for _, home := range r.appendOtherHomes(buf[:0], b, m) {
			visit(remoteID{m.hash, home}, m)
		}
	}
}

// Resolve reports whether r has all results that b needs, and whether a shard has failed to supply one of them.
// history must have a growth. isFinal means that the shard expects no more records that were routed by an earlier
// shard count.
func (r *Remote) Resolve(b *Batch, history model.KeyHistory, isFinal bool) (isResolved, hasFailed bool) {
	r.history, r.isFinal = history, isFinal
	isResolved = true
	r.visitIDs(b, func(id remoteID, _ message) {
		if result, wasRequested := r.results[id]; result == nil {
			isResolved = false
			hasFailed = hasFailed || wasRequested && !r.inFlight
		}
	})
	return isResolved, hasFailed
}

// BeginLookup replaces the results by a lookup for as many of the batches as fit, and returns its requests by
// shard index. It follows a call of Resolve, and no lookup may be in flight.
func (r *Remote) BeginLookup(batches iter.Seq[Batch]) map[uint32]*IDRequest {
	r.results = make(map[remoteID]*IDResult)
	r.inFlight = true
	requests := make(map[uint32]*IDRequest)
	for b := range batches {
		r.visitIDs(&b, func(remote remoteID, m message) {
			if _, isListed := r.results[remote]; isListed {
				return
			}
			q := requests[remote.shard]
			if q == nil {
				q = &IDRequest{FromShard: r.shard, Shards: r.history.ShardCount()}
				requests[remote.shard] = q
			}
			first, _ := record.Next(b.records[m.from:])
			id, _ := record.IDOf(first)
			q.IDs = append(q.IDs, bytes.Clone(id))
			r.results[remote] = nil
		})
		if len(r.results)+record.MaxBatchIDs > MaxLookupIDs {
			break
		}
	}
	return requests
}

// CompleteLookup stores the responses to the requests of BeginLookup. A shard without a response has failed.
func (r *Remote) CompleteLookup(requests map[uint32]*IDRequest, responses map[uint32]*IDResponse) {
	r.inFlight = false
	for home, resp := range responses {
		for i, id := range requests[home].IDs {
			remote := remoteID{hashID(id), home}
			if _, isValid := r.results[remote]; isValid {
				r.results[remote] = &resp.Results[i]
			}
		}
		if resp.Drained {
			r.drainedAt[home] = requests[home].Shards
		}
	}
}

// DropResults frees the results of a completed lookup when no batch waits any more. r may be nil.
func (r *Remote) DropResults() {
	if r != nil && !r.inFlight {
		r.results = nil
	}
}

// Find returns the results for another shard's request. ok is false if a result is not certain yet. IDs below
// the offset from have expired. t and remote may be nil.
func (t *IDs) Find(q *IDRequest, remote *Remote, from, committed record.Offset) (results []IDResult, ok bool) {
	results = make([]IDResult, len(q.IDs))
	for i, id := range q.IDs {
		hash := hashID(id)
		offset, found := t.lookUp(hash, from)
		switch {
		case found && offset >= committed:
			return nil, false
		case found:
			results[i] = IDResult{Found: true, Offset: offset}
		case !remote.yieldID(remoteID{hash, q.FromShard}):
			return nil, false
		}
	}
	return results, true
}

// yieldID reports whether another shard may store an ID that this shard does not have. If both are about to
// store it, the shard with the lower index proceeds, and the other shard repeats its lookup.
func (r *Remote) yieldID(id remoteID) bool {
	if r == nil {
		return true
	}
	if _, isContended := r.results[id]; isContended && r.shard < id.shard {
		return false
	}
	delete(r.results, id)
	return true
}

// findOriginal returns the message m of b as a duplicate if only another shard has its original. The IDs
// of local below the offset from have expired. r may be nil.
func (r *Remote) findOriginal(local *IDs, b *Batch, m message, from record.Offset) (d record.Duplicate, found bool) {
	if r == nil || r.results == nil {
		return d, false
	}
	if _, found := local.lookUp(m.hash, from); found {
		return d, false
	}
	var buf [model.MaxGrowths]uint32
	for _, home := range r.appendOtherHomes(buf[:0], b, m) {
		if result := r.results[remoteID{m.hash, home}]; result != nil && result.Found {
			d = record.Duplicate{Index: m.index, Count: m.count, Offset: result.Offset, Shard: home, InOtherShard: true}
			return d, true
		}
	}
	return d, false
}
