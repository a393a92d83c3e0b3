package logread

import (
	"context"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/quota"
	"felix/netio/flow"
)

const (
	// unbudgetedReadBytes is the buffer size up to which a read needs no reservation. The concurrency
	// limits of the Scheduler bound the memory of such reads.
	unbudgetedReadBytes = 256 << 10
	// maxReadsOverBudget is the number of reads that may run although they do not fit into the budget.
	// Each belongs to a different tenant, so the reads of one tenant never block all others.
	maxReadsOverBudget = 2
)

// A Budget limits the buffers of the disk reads that run at a time. The number of reads is no
// sufficient limit, because reading one record loads its whole batch. A read that does not fit waits,
// and the waiting tenants take turns. A reservation lasts only while the broker reads and copies the
// records, so no client can prolong it. A Budget is safe for concurrent use.
type Budget struct {
	bytes *flow.SharedBudget
	// overBudget replaces the overdraft of bytes, which a single large read would exhaust for all tenants.
	overBudget *fair.Semaphore
}

// NewBudget returns a budget of the given size, which all schedulers of a broker share.
func NewBudget(bytes int64) *Budget {
	return &Budget{
		bytes:      flow.NewSharedBudget(flow.SharedBudgetConfig{Limit: bytes}),
		overBudget: fair.NewSemaphore(fair.Limits{Slots: maxReadsOverBudget, SlotsPerOwner: 1}),
	}
}

// reserve blocks until the bytes fit into the budget, or it is the tenant's turn to exceed the budget. The
// caller must call release exactly once.
func (b *Budget) reserve(tenant *quota.Tenant, bytes int64) (release func()) {
	// Each read has its own share, so that a read that never fits does not delay smaller reads.
	share := b.bytes.NewShare(tenant.Memory, nil)
	if !share.TryReserve(bytes) {
		untilTurn, onTurn := context.WithCancel(context.Background())
		turn := &fair.Ticket{OnGranted: onTurn}
		b.overBudget.Enqueue(fair.Owner{Name: tenant.Name}, turn)
		if share.Reserve(untilTurn, bytes) != nil {
			return turn.Release
		}
		turn.Release()
	}
	return func() { share.Release(bytes) }
}
