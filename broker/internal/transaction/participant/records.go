package participant

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/fanout"
)

var endCall = route.Method[txn.Marker, struct{}]{Name: "txn_marker"}

func init() {
	shard.Handle(&endCall, func(ctx context.Context, s *shard.Shard, m txn.Marker) (struct{}, error) {
		return struct{}{}, serveEnd(ctx, s, m)
	})
}

// Records is the txn.Resource for participants of the kind txn.Records.
type Records struct {
	catalog *catalog.Catalog
	hosts   []*shard.Host
}

// New returns the resource of the broker with the given catalog and hosts.
func New(cat *catalog.Catalog, hosts []*shard.Host) *Records { return &Records{cat, hosts} }

// Find returns the shard that p names. It returns nil without an error only if a quorum confirms that the shard no
// longer exists. This broker's catalog alone may not have applied the shard's creation yet.
func Find(ctx context.Context, cat *catalog.Catalog, p txn.Participant) (*shard.Shard, error) {
	find := func() *shard.Shard {
		if stream := cat.LiveStreamByID(p.Stream); stream != nil && int(p.Shard) < len(stream.Shards()) {
			return stream.Shards()[p.Shard]
		}
		return nil
	}
	if s := find(); s != nil {
		return s, nil
	}
	if err := cat.CatchUp(ctx); err != nil {
		return nil, fmt.Errorf("find shard %d of the stream with the ID %d: %w", p.Shard, p.Stream, err)
	}
	return find(), nil
}

// End implements txn.Resource.
func (r *Records) End(ctx context.Context, _ txn.Key, p txn.Participant, m txn.Marker) error {
	s, err := Find(ctx, r.catalog, p)
	if s == nil {
		return err
	}
	return End(ctx, s, m)
}

// End is Records.End for a known shard.
func End(ctx context.Context, s *shard.Shard, m txn.Marker) error {
	_, err := endCall.Call(ctx, s.Target(), m)
	// The leader's fanout.ErrDeleted is not enough, because it may not know the stream yet.
	if err == nil || s.Stream().Deleted() {
		return nil
	}
	return fmt.Errorf("write the %s marker to %s: %w", m.Decision, s.Target().Name(), err)
}

func serveEnd(ctx context.Context, s *shard.Shard, m txn.Marker) error {
	if m.Decision != txn.Commit && m.Decision != txn.Abort {
		return fmt.Errorf("a marker cannot have the decision %s", m.Decision)
	}
	if !hasDurableRecords(s) {
		return nil // the shard cannot have joined
	}
	ctx, cancel := context.WithTimeout(ctx, route.CallTimeout)
	defer cancel()
	var ending *txnindex.Ending
	var period uint32
	err := s.Lane().WriteOffCore(ctx, func(l *core.Loop, _ *lane.Write) (err error) {
		period = s.ServingPeriod.Load()
		ending, err = appendMarker(l, s, m)
		return err
	}, nil)
	if err != nil {
		return err
	}
	if ending == nil {
		// A later leader may have batches of the transaction.
		_, err := s.LinearizableEndOffCore(ctx)
		if err == nil && (!s.ServedLocally() || s.ServingPeriod.Load() != period) {
			return model.ErrNotLeader
		}
		return err
	}
	select {
	case <-ending.Done:
	case <-ctx.Done():
		return ctx.Err()
	}
	switch {
	case ending.IsCommitted:
		return nil
	case s.Stream().Deleted():
		return fanout.ErrDeleted
	}
	return model.ErrNotLeader
}

// appendMarker returns nil without an error if the transaction is not open in s.
func appendMarker(l *core.Loop, s *shard.Shard, m txn.Marker) (*txnindex.Ending, error) {
	state := s.TransactionState()
	x := state.Index()
	if err := errors.Join(s.UnavailableErr(), state.View().Err()); err != nil || x == nil {
		return nil, err
	}
	defer state.OnChanged()
	if m.Decision == txn.Abort {
		x.DropStandingGuard()
	}
	if ending := x.Leave(m.ID); !x.Accepts(m.ID) {
		return ending, nil
	}
	return s.Durable().AppendMarker(l, m)
}

// ListOpen implements txn.Resource.
func (r *Records) ListOpen(context.Context) ([]txn.Open, error) {
	return listLocal(r.hosts, math.MaxInt)
}

// OldestByStream returns, by stream ID, the oldest open transaction of the shards that the hosts serve. It waits for
// their loops.
func OldestByStream(hosts []*shard.Host) (map[uint64]txn.Open, error) {
	list, err := listLocal(hosts, 1)
	oldest := make(map[uint64]txn.Open)
	for _, open := range list {
		if stream := open.Participant.Stream; open.Age >= oldest[stream].Age {
			oldest[stream] = open
		}
	}
	return oldest, err
}

func listLocal(hosts []*shard.Host, limitPerShard int) ([]txn.Open, error) {
	var list []txn.Open
	for _, h := range hosts {
		if err := h.RunOffCore(func(l *core.Loop) {
			for s := range h.ShardsWithTransactions() {
				list = append(list, listOpen(l, s, limitPerShard)...)
			}
		}); err != nil {
			return nil, err
		}
	}
	return list, nil
}

// lostKeyName replaces the key of a transaction whose first batch is lost. No coordinator knows the transaction by
// that name, so it resolves to an abort.
const lostKeyName = "unknown"

// listOpen returns the oldest open transactions of s.
func listOpen(l *core.Loop, s *shard.Shard, limit int) []txn.Open {
	x := s.TransactionState().Index()
	if x == nil {
		return nil
	}
	list := x.ListOpen(l.Now(), limit)
	for i := range list {
		list[i].Participant = Participant(s)
		if config := &s.Stream().Config; list[i].Key == (txn.Key{}) {
			list[i].Key = txn.Key{Tenant: config.Tenant, Namespace: config.Namespace, Name: lostKeyName}
		}
	}
	return list
}

// A ProducerState describes a producer of a shard as Kafka's DescribeProducers does.
type ProducerState struct {
	ID           uint64
	Epoch        int16
	LastSequence int32     // -1 for a producer that does not number its records
	Open         *txn.Open // nil without an open transaction
	// IsTransactional is set if the producer has written in a transaction.
	IsTransactional bool
}

// DescribeProducers returns the Kafka producers that s remembers and all producers with an open transaction, sorted by
// ID. It fails with the errors of shard.Shard.UnavailableErr.
func DescribeProducers(_ context.Context, s *shard.Shard) ([]ProducerState, error) {
	byID := make(map[uint64]ProducerState)
	if err := onLeader(s, func(l *core.Loop) error {
		s.Producers().EachWithEpochs(func(id uint64, epoch int16, lastRecord int32) {
			p := ProducerState{ID: id &^ txnindex.SequenceIDBit, Epoch: epoch, LastSequence: lastRecord}
			p.IsTransactional = id != p.ID
			if _, exists := byID[p.ID]; !exists || p.IsTransactional { // transactional batches take precedence
				byID[p.ID] = p
			}
		})
		for _, open := range listOpen(l, s, math.MaxInt) {
			p, isKnown := byID[open.ID.Producer.ID]
			if !isKnown {
				p = ProducerState{ID: open.ID.Producer.ID, Epoch: open.ID.Producer.Epoch, LastSequence: -1}
			}
			p.Open = &open
			p.IsTransactional = true
			byID[p.ID] = p
		}
		return nil
	}); err != nil {
		return nil, err
	}
	return slices.SortedFunc(maps.Values(byID), func(a, b ProducerState) int { return cmp.Compare(a.ID, b.ID) }), nil
}
