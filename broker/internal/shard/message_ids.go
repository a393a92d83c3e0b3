package shard

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/derived"
	"felix/broker/internal/shard/route"
	"felix/core"
)

// This file drops duplicate messages from appends. After a growth, it also sends and serves the requests of
// dedup.Remote, which finds message IDs in other shards.

const (
	// idLookupTimeout limits the attempts to get a response from one shard. The batches that need the
	// response then fail with NoLeader.
	idLookupTimeout = route.LeaderWaitTimeout
	// idLookupPause is the time between two attempts.
	idLookupPause = 10 * time.Millisecond
)

// An idState applies the message IDs of a shard to its appends.
type idState struct {
	derived.IDs
	shard *Shard
}

// dropDuplicates is like Insert. It sets a.Duplicates and returns the records to store.
func (d *idState) dropDuplicates(l *core.Loop, a *Append) (records []byte, added dedup.Span, err error) {
	s := d.shard
	b := s.host.derived.Splitter.Split(a.Records, a.Key)
	a.Duplicates, added, err = d.Insert(l, &b, s.tenant)
	return s.host.withoutDuplicates(a, &b), added, err
}

// resolveRemote reports whether the shard has the results that a, a batch with IDs, needs from other
// shards. If not, it fails a or puts it at the head of the blocked appends.
func (d *idState) resolveRemote(l *core.Loop, a *Append) bool {
	s := d.shard
	history := s.stream.KeyHistory()
	if len(history.Growths) == 0 {
		return true
	}
	if d.Remote == nil {
		d.Remote = dedup.NewRemote(s.index)
	}
	mark, _ := s.growth.Latest()
	b := s.host.derived.Splitter.Split(a.Records, a.Key)
	isResolved, hasFailed := d.Remote.Resolve(&b, history, mark.Phase == derived.PhaseFinal)
	switch {
	case hasFailed:
		a.finish(l, model.NoLeader)
	case !isResolved:
		s.appender.holdFirst(l, a)
		if !d.Remote.InFlight() {
			d.startLookup()
		}
	}
	return isResolved
}

// startLookup requests the results for the first blocked appends, and then retries them. It does not block.
func (d *idState) startLookup() {
	s := d.shard
	remote := d.Remote
	requests := remote.BeginLookup(func(yield func(dedup.Batch) bool) {
		for a := s.appender.blocked.first; a != nil; a = a.next {
			if a.HasIDs && !yield(s.host.derived.Splitter.Split(a.Records, a.Key)) {
				return
			}
		}
	})
	s.host.reads.Spawn(func() {
		responses := make(map[uint32]*dedup.IDResponse)
		for _, home := range slices.Sorted(maps.Keys(requests)) {
			resp := d.fetchOffCore(home, requests[home])
			if resp == nil {
				break
			}
			responses[home] = resp
		}
		_ = s.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
			if d.Remote != remote {
				return // The shard has stopped serving or was deleted.
			}
			remote.CompleteLookup(requests, responses)
			s.appender.OnBackpressureEnded(l)
		}))
	})
}

// fetchOffCore repeats q until the leader of the shard home responds. It returns nil after idLookupTimeout.
func (d *idState) fetchOffCore(home uint32, q *dedup.IDRequest) *dedup.IDResponse {
	s := d.shard
	ctx, cancel := context.WithTimeout(context.Background(), idLookupTimeout)
	defer cancel()
	for ; ctx.Err() == nil && s.ServedLocally() && !s.stream.Deleted(); time.Sleep(idLookupPause) {
		shards := s.stream.Shards()
		if int(home) >= len(shards) {
			continue // The catalog is about to add the shard.
		}
		resp, err := findIDsCall.Call(ctx, shards[home].Target(), q)
		if errors.Is(err, core.ErrClosed) {
			break
		}
		if err == nil && resp != nil && len(resp.Results) == len(q.IDs) {
			return resp
		}
	}
	return nil
}

// handleRPC responds to q after a quorum has confirmed the leader. After a nil response, the caller retries.
func (d *idState) handleRPC(ctx context.Context, q *dedup.IDRequest) (resp *dedup.IDResponse, err error) {
	s := d.shard
	if _, err := s.LinearizableEndOffCore(ctx); err != nil {
		return nil, err
	}
	if err := s.host.RunOffCore(func(l *core.Loop) { resp = d.find(l, q) }); err != nil {
		return nil, err
	}
	return resp, nil
}

// find computes the response to q, or returns nil if a result is not certain yet.
func (d *idState) find(l *core.Loop, q *dedup.IDRequest) *dedup.IDResponse {
	s := d.shard
	history := s.stream.KeyHistory()
	if s.UnavailableErr() != nil || len(history.Growths) == 0 || history.ShardCount() < q.Shards {
		return nil // A leader that does not know of the growth would store the IDs without a lookup.
	}
	s.growth.Advance(l)
	from := d.WindowStart(l)
	mark, _ := s.growth.MarkOf(history.Growths[len(history.Growths)-1])
	isDrained := history.ShardCount() == q.Shards && mark.Phase == derived.PhaseFinal && from >= mark.Final
	results, ok := d.Table.Find(q, d.Remote, from, s.committed)
	if !ok {
		return nil
	}
	return &dedup.IDResponse{Results: results, Drained: isDrained}
}
