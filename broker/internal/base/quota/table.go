package quota

import (
	"cmp"
	"runtime"
	"sync"
	"sync/atomic"
	"weak"

	"felix/broker/internal/base/fair"
	"felix/netio/flow"
)

// maxWatchReads is the number of slots of each tenant; see Tenant.AcquireWatchRead.
const maxWatchReads = 2

// stateEighths is the memory for state, in eighths of the budget.
const stateEighths = 3

// stateReserveDivisor gives the reserve for small tenants as a fraction of the memory for state.
const stateReserveDivisor = 16

// These constants limit the credit of all cores together; see flow.Counter.
const (
	// memoryCreditDivisor gives the credit for each kind of memory as a fraction of the budget.
	memoryCreditDivisor = 128
	// unlimitedCreditBytes is the credit for memory that has no limit.
	unlimitedCreditBytes = 16 << 20
	// maxUsageCredit is the credit for a Resource. It lets each of 64 cores keep the records of a
	// large poll.
	maxUsageCredit = 64 << 10
)

// A Table holds the Tenants of one broker. It refers to them weakly, so a Tenant disappears once
// no shard, session or buffer refers to it, and deleted tenants need no bookkeeping.
type Table struct {
	// Memory counts the memory of all tenants and of unauthenticated connections.
	Memory *flow.Meter
	// MemoryLimit compares Memory with the budget. It is nil if memory is unlimited.
	MemoryLimit *flow.MemoryLimit

	budgetBytes     int64 // 0 means unlimited
	stateLimitBytes int64 // 0 means unlimited
	shared          atomic.Bool
	watchReads      *fair.Semaphore

	transientStateBytes flow.Counter                // see Tenant.AddTransientState
	defaultLimits       [ResourceCount]atomic.Int64 // see SetDefaultLimit

	mu      sync.Mutex
	tenants map[string]weak.Pointer[Tenant]
}

// NewTable returns a table for a broker with a memory budget of budgetBytes, of which state may use
// three eighths. Zero means unlimited.
func NewTable(budgetBytes int64) *Table {
	t := &Table{
		Memory:          flow.NewMeter(cmp.Or(budgetBytes/memoryCreditDivisor, unlimitedCreditBytes)),
		budgetBytes:     budgetBytes,
		stateLimitBytes: budgetBytes / 8 * stateEighths,
		watchReads:      fair.NewSemaphore(fair.Limits{SlotsPerOwner: maxWatchReads}),
		tenants:         make(map[string]weak.Pointer[Tenant]),
	}
	t.MemoryLimit = flow.NewMemoryLimit(t.Memory, budgetBytes, t.IsShared)
	return t
}

// BudgetBytes returns the memory budget, or 0 if memory is unlimited.
func (t *Table) BudgetBytes() int64 { return t.budgetBytes }

// StateLimitBytes returns the memory that the state of all tenants may use, or 0 if it is unlimited.
func (t *Table) StateLimitBytes() int64 { return t.stateLimitBytes }

// FreeStateBytes returns the unused part of StateLimitBytes. It is negative while the reserve is in use.
func (t *Table) FreeStateBytes() int64 {
	return t.stateLimitBytes - t.Memory.StateBytes() + t.transientStateBytes.Load()
}

// SetShared records whether the broker has more than one tenant.
func (t *Table) SetShared(shared bool) { t.shared.Store(shared) }

// IsShared reports whether the broker has more than one tenant, so that fair shares and default
// quotas apply. It takes no lock.
func (t *Table) IsShared() bool { return t.shared.Load() }

// SetDefaultLimit sets the limit of r for tenants that have no limit of their own. It applies only
// while the broker has more than one tenant. Zero and Unlimited mean that there is no default.
func (t *Table) SetDefaultLimit(r Resource, limit int64) { t.defaultLimits[r].Store(max(limit, 0)) }

// Tenant returns the Tenant with the given name, which it creates without limits if necessary.
// Callers keep the result instead of calling Tenant for each request.
func (t *Table) Tenant(name string) *Tenant {
	t.mu.Lock()
	defer t.mu.Unlock()
	if tenant := t.tenants[name].Value(); tenant != nil {
		return tenant
	}
	tenant := &Tenant{Name: name, Memory: t.Memory.NewChild(), table: t}
	t.tenants[name] = weak.Make(tenant)
	// The table can reach the whole broker, so a strong reference would keep a closed broker in memory.
	table := weak.Make(t)
	runtime.AddCleanup(tenant, func(name string) {
		if t := table.Value(); t != nil {
			t.forget(name)
		}
	}, name)
	return tenant
}

// forget removes the entry of a Tenant that was garbage collected, unless it has been replaced.
func (t *Table) forget(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.tenants[name].Value() == nil {
		delete(t.tenants, name)
	}
}

// Tenants returns the existing Tenants in no particular order.
func (t *Table) Tenants() []*Tenant {
	t.mu.Lock()
	defer t.mu.Unlock()
	list := make([]*Tenant, 0, len(t.tenants))
	for _, pointer := range t.tenants {
		if tenant := pointer.Value(); tenant != nil {
			list = append(list, tenant)
		}
	}
	return list
}
