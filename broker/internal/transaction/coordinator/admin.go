package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/broker/internal/base/parallel"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
)

// listPageSize limits the descriptions in one response of a peer.
const listPageSize = 2048

// A Description is the state of a transactional ID.
type Description struct {
	Key       txn.Key       `json:"key"`
	Producer  txn.Producer  `json:"producer"`
	ID        txn.ID        `json:"id"` // of the open or the last transaction
	State     State         `json:"state"`
	Principal string        `json:"principal"` // the client that has last initialized the ID
	Timeout   time.Duration `json:"timeout"`
	// Age is the time that counts towards Timeout. It is 0 unless the transaction is open or lacks a marker.
	Age time.Duration `json:"age,omitzero"`
	// StartMillis is the Unix time of the transaction's start. It is 0 in the state Empty.
	StartMillis      int64             `json:"start_ms,omitzero"`
	ParticipantCount int               `json:"participant_count,omitzero"`
	Participants     []txn.Participant `json:"participants,omitzero"` // sorted; only Describe sets them
}

func (e *entry) describe() Description {
	d := Description{
		Key: e.key, Producer: e.producer, ID: e.id, State: e.state, Principal: e.principal, Timeout: e.timeout,
		ParticipantCount: len(e.participants),
	}
	if e.state != Empty {
		d.StartMillis = e.startMillis
	}
	if !e.state.isIdle() {
		d.Age = e.age()
	}
	return d
}

func notFound(key txn.Key) error { return fmt.Errorf("%w: %q", ErrNotFound, key) }

// requireStore returns ErrNotFound if the cache does not exist, so that an operator's request does not create it.
func (c *Coordinator) requireStore(ctx context.Context, key txn.Key) error {
	if err := c.checkKey(key); err != nil || c.IsInUse() {
		return err
	}
	if err := c.catchUp(ctx); err != nil || c.IsInUse() {
		return err
	}
	return notFound(key)
}

// Describe returns the state of key, or ErrNotFound. It may be called on any broker.
func (c *Coordinator) Describe(ctx context.Context, key txn.Key) (Description, error) {
	if err := c.requireStore(ctx, key); err != nil {
		return Description{}, err
	}
	return describeMethod.callFor(ctx, c, key, key)
}

func (c *Coordinator) serveDescribe(ctx context.Context, s *shard.Shard, key txn.Key) (d Description, err error) {
	err = c.run(ctx, s, key.Tenant, func(t *table) error {
		e := t.find(key)
		if e == nil {
			return notFound(key)
		}
		d = e.describe()
		d.Participants = e.participants.sorted()
		return nil
	})
	return d, err
}

// A Filter selects transactional IDs. A zero field selects all.
type Filter struct {
	Tenant         string `json:"tenant,omitzero"`
	Namespace      string `json:"namespace,omitzero"`
	OnlyUnfinished bool   `json:"unfinished,omitzero"`  // the transaction is open or lacks a marker
	ProducerID     uint64 `json:"producer_id,omitzero"` // of the producer or of the transaction
}

func (f *Filter) matches(e *entry) bool {
	return (f.Tenant == "" || f.Tenant == e.key.Tenant) &&
		(f.Namespace == "" || f.Namespace == e.key.Namespace) &&
		(!f.OnlyUnfinished || !e.state.isIdle()) &&
		(f.ProducerID == 0 || f.ProducerID == e.producer.ID || f.ProducerID == e.id.Producer.ID)
}

func compareKeys(a, b txn.Key) int {
	order := cmp.Or(cmp.Compare(a.Tenant, b.Tenant), cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.Name, b.Name))
	switch {
	case order != 0 || a.IsNative == b.IsNative:
		return order
	case a.IsNative:
		return 1
	}
	return -1
}

func sortDescriptions(list []Description) {
	slices.SortFunc(list, func(a, b Description) int { return compareKeys(a.Key, b.Key) })
}

type listRequest struct {
	Filter Filter  `json:"filter"`
	After  txn.Key `json:"after,omitzero"`
	Limit  int     `json:"limit,omitzero"` // 0 means no limit
}

// List returns the matching IDs of the whole cluster, sorted by key. It fails if any coordinator is unavailable.
func (c *Coordinator) List(ctx context.Context, f Filter) ([]Description, error) {
	return c.collect(func(s *shard.Shard) (list []Description, _ error) {
		for r := (listRequest{Filter: f, Limit: listPageSize}); ; r.After = list[len(list)-1].Key {
			page, err := listMethod.call(ctx, s, r)
			list = append(list, page...)
			if len(page) < r.Limit {
				return list, err
			}
		}
	})
}

// ListLocal is like List for the IDs that this broker coordinates.
func (c *Coordinator) ListLocal(ctx context.Context, f Filter) ([]Description, error) {
	return c.collect(func(s *shard.Shard) ([]Description, error) {
		list, err := c.serveList(ctx, s, listRequest{Filter: f})
		if errors.Is(err, ErrNotCoordinator) && !s.Current().ServedLocally() {
			return nil, nil
		}
		return list, err
	})
}

// collect merges the lists of all shards.
func (c *Coordinator) collect(listOf func(*shard.Shard) ([]Description, error)) ([]Description, error) {
	if !c.IsInUse() {
		return nil, nil
	}
	var lists [shardCount][]Description
	err := forEachShard(c.tables.Store(), func(s *shard.Shard) (err error) {
		lists[s.Index()], err = listOf(s)
		return err
	})
	all := slices.Concat(lists[:]...)
	sortDescriptions(all)
	return resultOr(all, err)
}

func (c *Coordinator) serveList(ctx context.Context, s *shard.Shard, r listRequest) (list []Description, err error) {
	err = c.run(ctx, s, r.Filter.Tenant, func(t *table) error {
		for key, e := range t.entries {
			if r.Filter.matches(e) && compareKeys(key, r.After) > 0 && t.find(key) != nil {
				list = append(list, e.describe())
			}
		}
		return nil
	})
	sortDescriptions(list)
	if r.Limit > 0 && len(list) > r.Limit {
		list = list[:r.Limit]
	}
	return list, err
}

// Abort aborts a transaction for an operator, fences its producer, and waits up to 2 s for the markers. A zero id selects
// the unfinished transaction of key. Abort may be called on any broker. It returns ErrNotFound for an unknown key,
// ErrCommitted if the decision is to commit, and txn.ErrNotOpen if there is no such transaction.
func (c *Coordinator) Abort(ctx context.Context, key txn.Key, id txn.ID) error {
	// The request always names its transaction, so that a late copy cannot abort another one.
	d, err := c.Describe(ctx, key)
	if err != nil {
		return err
	}
	if id == (txn.ID{}) && d.State.isIdle() {
		return fmt.Errorf("%w: %q is in the state %v", txn.ErrNotOpen, key, d.State)
	}
	_, err = abortMethod.callFor(ctx, c, key, txn.Transaction{Key: key, ID: cmp.Or(id, d.ID)})
	return err
}

func (c *Coordinator) serveAbort(ctx context.Context, s *shard.Shard, target txn.Transaction) (struct{}, error) {
	var markers error
	err := c.run(ctx, s, target.Key.Tenant, func(t *table) error {
		e := t.find(target.Key)
		switch {
		case e == nil:
			return notFound(target.Key)
		case e.id != target.ID, e.state.isIdle() && e.state != CompleteCommit && !e.wasForced:
			return fmt.Errorf("%w: transaction %d of %q has ended or has not begun; the latest number is %d",
				txn.ErrNotOpen, target.ID.Number, e.key, e.id.Number)
		case e.state.decision() == txn.Commit:
			return fmt.Errorf("%w: %q", ErrCommitted, e.key)
		case e.state == Ongoing:
			e.forceAbort(false)
		}
		markers = e.requireMarkers()
		return nil
	})
	if err == nil {
		awaitBriefly(ctx, markers)
	}
	return struct{}{}, err
}

// forEachShard calls f concurrently for all shards of the cache, and returns the first error.
func forEachShard(store *shard.Stream, f func(*shard.Shard) error) error {
	var errs [shardCount]error
	parallel.ForEach(shardCount, shardCount, func(i int) { errs[i] = f(store.Shards()[i]) })
	return cmp.Or(errs[:]...)
}
