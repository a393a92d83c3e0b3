package compactiontest

import (
	"context"
	"fmt"
	"testing"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/participant"
)

// An approver is a coordinator that confirms every enlistment.
type approver struct {
	txn.Coordinator
	id txn.ID
}

func (a approver) Enlist(context.Context, txn.Enlistment) (txn.ID, error) { return a.id, nil }

// Join lets s accept the batches of a transaction that no coordinator knows.
func Join(t testing.TB, s *shard.Shard, id txn.ID) {
	t.Helper()
	config := &s.Stream().Config
	key := txn.Key{Tenant: config.Tenant, Namespace: config.Namespace, Name: fmt.Sprint(id.Producer.ID)}
	enlistment := txn.Enlistment{Key: key, Producer: id.Producer}
	if _, errs := participant.Join(t.Context(), approver{id: id}, enlistment, []*shard.Shard{s}); errs != nil {
		t.Fatal(errs)
	}
}

// End stores the marker of such a transaction.
func End(t testing.TB, s *shard.Shard, id txn.ID, d txn.Decision) {
	t.Helper()
	if err := participant.End(t.Context(), s, txn.Marker{ID: id, Decision: d}); err != nil {
		t.Fatal(err)
	}
}
