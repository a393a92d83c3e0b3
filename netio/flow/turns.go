package flow

import (
	"slices"
	"time"
)

const (
	// maxTurnRecords ends a turn. It is the size of the largest single claim of a work queue, so a turn
	// is no less fair than a consumer with a large prefetch limit.
	maxTurnRecords = 1000
	// maxRoundTime is divided among the ready shards, and limits their turns. It is therefore about the longest
	// time that turns add to the wait of a ready shard.
	maxRoundTime = 250 * time.Millisecond
)

// Turns is a round-robin queue of the shards that have records for one consumer of a work queue. A shard with a
// backlog stays at the front for a turn of several claims. The consumer's acks and its next claim then go to the
// same shard, where they share a pass of the event loop and a commit group.
//
// The zero value is an empty queue. It is not safe for concurrent use. Times are readings of one monotonic clock.
type Turns[Shard any] struct {
	ready []Turn[Shard]
}

// A Turn is the place of a shard in [Turns].
type Turn[Shard any] struct {
	Shard     Shard
	records   int           // claimed in this turn
	startedAt time.Duration // time of the first claim
}

// Len returns the number of ready shards.
func (q *Turns[Shard]) Len() int { return len(q.ready) }

// At returns the ready shard at position i, which must be less than Len.
func (q *Turns[Shard]) At(i int) Shard { return q.ready[i].Shard }

// Add appends a shard that has become ready.
func (q *Turns[Shard]) Add(shard Shard) { q.ready = append(q.ready, Turn[Shard]{Shard: shard}) }

// Next moves shards whose turn has ended to the back, and returns the shard at the front. The queue must not be empty.
func (q *Turns[Shard]) Next(now time.Duration) Shard {
	maxTurnTime := maxRoundTime / time.Duration(len(q.ready))
	for {
		first := &q.ready[0]
		if first.records == 0 {
			first.startedAt = now
		}
		if first.records < maxTurnRecords && now-first.startedAt <= maxTurnTime {
			return first.Shard
		}
		q.Add(q.Take().Shard)
	}
}

// Take removes the shard that Next has returned, for the duration of a claim.
func (q *Turns[Shard]) Take() Turn[Shard] {
	first := q.ready[0]
	q.ready = slices.Delete(q.ready, 0, 1)
	return first
}

// Resume returns a shard to the front after a claim of at least one record has left it with more records.
func (q *Turns[Shard]) Resume(turn Turn[Shard], claimedRecords int) {
	turn.records += claimedRecords
	q.ready = slices.Insert(q.ready, 0, turn)
}
