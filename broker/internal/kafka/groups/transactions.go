package groups

import (
	"context"
	"errors"
	"fmt"
	"unicode/utf8"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cache"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/kafka/groups/classic"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/wal/record"
)

// This file makes the offsets of a group a participant of package txn.

// A Producer is a client that commits offsets in its open transaction.
type Producer struct {
	Key txn.Key // in the namespace of the group
	txn.Producer
	MayAdd bool // see txn.Enlistment
}

// A guard shows whether a marker has arrived while requests of a producer were joining its transaction.
type guard struct {
	requests   int
	endedBelow uint64 // the producer's transactions with a lower txn.ID.Number have ended
}

type guardKey struct {
	group      Key
	producerID uint64
}

func participantOf(key Key) txn.Participant {
	return txn.Participant{Kind: txn.Offsets, Group: key.Name}
}

// CommitInTransaction is like Commit, but the offsets take effect only if the producer's transaction commits. The caller
// must be authorized for the transactional ID. It also returns the errors of txn.Coordinator.Enlist.
func (c *Coordinator) CommitInTransaction(
	ctx context.Context, caller Caller, sender Sender, producer Producer, commits []Commit,
) error {
	if !utf8.ValidString(caller.Name) {
		return fmt.Errorf("%w, and must be valid UTF-8 in a transaction", ErrInvalidName)
	}
	if err := c.probeLog(ctx, caller.Key); err != nil {
		return err
	}
	key := guardKey{caller.Key, producer.ID}
	t, err := c.setGuard(ctx, caller, key)
	if err != nil {
		return err
	}
	defer t.dropGuard(key)
	id, err := c.config.Transactions.Enlist(ctx, txn.Enlistment{
		Key: producer.Key, Producer: producer.Producer, MayAdd: producer.MayAdd,
		Participants: []txn.Participant{participantOf(caller.Key)},
	})
	if err != nil {
		return err
	}
	return c.withGroup(ctx, caller, sender.commitAccess(), func(g *group) error {
		if g.table != t {
			return ErrNotCoordinator // Another table may have received the marker.
		}
		if id.Number < t.guards[key].endedBelow {
			return txn.ErrNotOpen
		}
		if err := g.validateTransactionalCommit(caller, sender, commits); err != nil {
			return err
		}
		nowMillis := c.config.Now().UnixMilli()
		writeLastPositions(commits, func(o *PartitionOffset) error {
			return g.commitPending(id, producer.Key.Name, o, nowMillis)
		})
		return nil
	})
}

// validateTransactionalCommit fences a consumer that has lost its partitions (KIP-447). As in Kafka, a producer that
// names no member is not checked, and a member need not wait for the end of a rebalance.
func (g *group) validateTransactionalCommit(caller Caller, sender Sender, commits []Commit) error {
	if sender.Generation < 0 && sender.MemberID == "" && sender.InstanceID == "" {
		return nil
	}
	err := g.validateCommit(caller, sender, commits)
	if errors.Is(err, classic.ErrRebalanceInProgress) {
		return nil
	}
	return err
}

// setGuard authorizes the caller and sets a guard in the returned table, which is not locked.
func (c *Coordinator) setGuard(ctx context.Context, caller Caller, key guardKey) (*table, error) {
	t, err := c.lockTableOf(ctx, caller.Key)
	if err != nil {
		return nil, err
	}
	defer t.mu.Unlock()
	if g := t.findGroup(caller.Key); g != nil {
		if err := g.authorizeName(caller); err != nil {
			return nil, err
		}
	}
	if t.guards[key] == nil {
		t.guards[key] = new(guard)
	}
	t.guards[key].requests++
	return t, nil
}

// dropGuard undoes setGuard. It locks the table.
func (t *table) dropGuard(key guardKey) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.guards[key].requests--
	if t.guards[key].requests == 0 {
		delete(t.guards, key)
	}
}

// An endRequest takes a marker to the coordinator of a group.
type endRequest struct {
	Tenant    string     `json:"tenant"`
	Namespace string     `json:"namespace"`
	Group     string     `json:"group"`
	Marker    txn.Marker `json:"marker"`
}

var endCall = route.Method[endRequest, struct{}]{Name: "end_offsets"}

func init() {
	shard.Handle(&endCall, func(ctx context.Context, s *shard.Shard, q endRequest) (struct{}, error) {
		return struct{}{}, serveCall(s, func(c *Coordinator) error {
			return c.serveMarker(ctx, Key{q.Tenant, q.Namespace, q.Group}, q.Marker)
		})
	})
}

// serveCall passes the coordinator on the host of s to serve, for a call that any broker may have made.
func serveCall(s *shard.Shard, serve func(*Coordinator) error) error {
	err := ErrLoading // until the first load on this host
	if c, ok := s.Host().ServiceState(shard.KafkaGroupService).(*Coordinator); ok {
		err = serve(c)
	}
	if errors.Is(err, ErrNotCoordinator) || errors.Is(err, ErrLoading) {
		return model.ErrNotLeader // The caller tries again.
	}
	return err
}

// ShardOf implements coordinator.GroupResource.
func (c *Coordinator) ShardOf(key txn.Key, p txn.Participant) *shard.Shard {
	store := c.tables.Store()
	if store == nil {
		return nil
	}
	return store.Shards()[Key{key.Tenant, key.Namespace, p.Group}.shardIndex()]
}

// TraceOf implements coordinator.ChangeParser.
func (c *Coordinator) TraceOf(encoded []byte) (trace txn.Trace, found bool) {
	var change cachestate.Change
	if !change.Parse(0, encoded) {
		return trace, false
	}
	k, v := record.NewDecoder(change.Key), record.NewDecoder(change.Value)
	group := Key{string(k.Bytes()), string(k.Bytes()), string(k.Bytes())}
	if k.Uvarint() != entryPending {
		return trace, false
	}
	decodePartition(&k)
	trace = txn.Trace{Participant: participantOf(group), HasEnded: change.Op == cachestate.Delete}
	trace.ID = txn.DecodeID(&k)
	if change.Op == cachestate.Put {
		decodeOffset(&v)
		v.Uvarint() // the sequence
		trace.Key = txn.Key{Tenant: group.Tenant, Namespace: group.Namespace, Name: string(v.Bytes())}
	}
	return trace, k.Done()
}

// End implements txn.Resource.
func (c *Coordinator) End(ctx context.Context, key txn.Key, p txn.Participant, m txn.Marker) error {
	if len(p.Group) > MaxNameBytes {
		return nil // Such a group cannot exist.
	}
	s, err := c.Locate(ctx, Key{key.Tenant, key.Namespace, p.Group})
	if err != nil {
		return err
	}
	_, err = endCall.Call(ctx, s.Target(), endRequest{key.Tenant, key.Namespace, p.Group, m})
	return err
}

// serveMarker applies m to a group that this broker coordinates. It waits neither for a quota nor for the write rate.
func (c *Coordinator) serveMarker(ctx context.Context, key Key, m txn.Marker) error {
	if m.Decision != txn.Commit && m.Decision != txn.Abort {
		return fmt.Errorf("a marker cannot have the decision %q", m.Decision)
	}
	t, err := c.lockTableOf(ctx, key)
	if err != nil {
		return err
	}
	if guard := t.guards[guardKey{key, m.ID.Producer.ID}]; guard != nil {
		guard.endedBelow = max(guard.endedBelow, m.ID.Number+1)
	}
	var w *cache.ExclusiveWrite
	if g := t.findGroup(key); g != nil {
		g.applyMarker(m)
		t.changesMayUseReserve = true
		w = t.flush(g)
	}
	if w == nil {
		w = t.submit(nil, false) // waits for an earlier copy of the marker, and confirms the leadership
	}
	t.mu.Unlock()
	return awaitWrite(ctx, w)
}

// ListOpen implements txn.Resource. It omits the tables that are not loaded yet.
func (c *Coordinator) ListOpen(context.Context) (open []txn.Open, _ error) {
	for t := range c.tables.Loaded() {
		if !t.LockIfValid() {
			continue
		}
		for g := range t.groupsWithPending {
			for id, tx := range g.pending.byTransaction {
				key := txn.Key{Tenant: g.key.Tenant, Namespace: g.key.Namespace, Name: tx.name}
				open = append(open, txn.Open{
					Transaction: txn.Transaction{Key: key, ID: id}, Participant: participantOf(g.key), Age: g.now() - tx.since,
				})
			}
		}
		t.mu.Unlock()
	}
	return open, nil
}
