package flow

import (
	"context"
	"math"
	"time"

	"felix/core/pace"
)

// A MemoryLimit compares a tree of Meters with the memory budget of the process, and decides which
// tenant must give way. One eighth of the budget is reserved for replay rings. The part of the other
// seven eighths that is not in use, disregarding the rings, is called free:
//
//	condition                                            consequence
//	a tenant's deliveries exceed half of free            IsLagging: its subscriptions shed frames
//	its connection memory exceeds free (shared brokers)  Allows: no new streams or subscriptions
//	less than 1/8 of the budget is free (one tenant)     the same
//	it exceeds three times free (shared brokers)         IsExceeded: its connections are closed
//	free is negative                                     the same, for the largest tenant
//
// The methods take the meter of a tenant. A nil *MemoryLimit has no limit. All methods are safe for
// concurrent use, and only Await blocks.
type MemoryLimit struct {
	process     *Meter
	budgetBytes int64
	isShared    func() bool
	pressure    chan struct{} // capacity 1
}

// Fractions of the budget, as divisors.
const (
	// A tenant with at most 1/32 of the budget is always admitted, so that a short peak of another
	// tenant causes no errors.
	guaranteedDivisor = 32
	// A tenant with at most 1/128 of the budget is never held back or closed.
	smallHolderDivisor = 128
	// All receive windows together may grow to 1/8 of the budget; see AllowsWindow.
	windowsDivisor = 8
)

// awaitInterval is how often Await checks whether memory has been freed.
const awaitInterval = 2 * time.Millisecond

// NewMemoryLimit returns the limit of the meter tree with the root process, or nil if budgetBytes
// is 0. isShared reports whether there is more than one tenant, and must not block.
func NewMemoryLimit(process *Meter, budgetBytes int64, isShared func() bool) *MemoryLimit {
	if budgetBytes == 0 {
		return nil
	}
	return &MemoryLimit{
		process: process, budgetBytes: budgetBytes, isShared: isShared, pressure: make(chan struct{}, 1),
	}
}

// BudgetBytes returns the budget, or 0 if there is no limit.
func (l *MemoryLimit) BudgetBytes() int64 {
	if l == nil {
		return 0
	}
	return l.budgetBytes
}

// FreeBytes returns the free memory as defined for MemoryLimit. It can be negative.
func (l *MemoryLimit) FreeBytes() int64 {
	if l == nil {
		return math.MaxInt64 / 4
	}
	inUse := l.process.ConnectionBytes() + l.process.sum(MemoryCacheValues, MemoryKeys)
	return l.budgetBytes - l.budgetBytes/8 - inUse
}

// minFreeBytes returns a lower bound of FreeBytes without reading the cache lines of other cores.
func (l *MemoryLimit) minFreeBytes() int64 {
	if l == nil {
		return l.FreeBytes()
	}
	inUse := l.process.upperBound(MemoryConnections, MemoryDeliveries) + l.process.upperBound(MemoryCacheValues, MemoryKeys)
	return l.budgetBytes - l.budgetBytes/8 - inUse
}

// IsOverBudget reports whether FreeBytes is negative. It is cheap enough for every pass of a loop.
func (l *MemoryLimit) IsOverBudget() bool { return l.minFreeBytes() < 0 && l.FreeBytes() < 0 }

// isFarFromLimit reports whether the tenant's connection memory plus the given bytes is at most half
// of free, and a quarter of the budget stays free. No rule restricts such a tenant, and the check
// does not read the cache lines of other cores.
func (l *MemoryLimit) isFarFromLimit(tenant *Meter, bytes int64) bool {
	if l == nil {
		return true
	}
	free := l.minFreeBytes() - bytes
	return free >= l.budgetBytes/4 && tenant.upperBound(MemoryConnections, MemoryDeliveries)+bytes <= free/2
}

// RingBytes returns the memory that all replay rings may use at present. They yield to all other
// kinds down to their reserve, and keep 1/16 of the budget unused while they can. They also
// yield to the credit of the cores.
func (l *MemoryLimit) RingBytes() int64 {
	reserve := l.BudgetBytes() / 8
	return reserve + max(l.minFreeBytes()-reserve/2, 0)
}

// Allows reports whether the tenant may add the given bytes of connection memory. It reserves
// nothing.
func (l *MemoryLimit) Allows(tenant *Meter, bytes int64) bool {
	if l.isFarFromLimit(tenant, bytes) {
		return true
	}
	held := tenant.ConnectionBytes() + bytes
	switch {
	case held <= l.budgetBytes/guaranteedDivisor:
		return true
	case l.isShared():
		return held <= l.FreeBytes()-bytes
	}
	return l.budgetBytes/8 <= l.FreeBytes()-bytes
}

// AllowsFixedCost is like Allows for the fixed cost of a connection, a client stream or a
// subscription. On a shared broker it also admits a tenant that has few of them, however large its
// buffers are at the moment, because another tenant may have caused the shortage.
func (l *MemoryLimit) AllowsFixedCost(tenant *Meter, bytes int64) bool {
	if l.Allows(tenant, bytes) {
		return true
	}
	return l.isShared() && tenant.Bytes(MemoryConnections)+bytes <= l.budgetBytes/guaranteedDivisor
}

// AllowsWindow reports whether the tenant may grow a receive window by the given bytes. Windows
// cannot shrink, so all of them together are limited to 1/8 of the budget. On a shared broker, a
// tenant may have no more of that amount than is still unused. The initial windows of many
// connections can use it all, so a tenant with small windows may also draw on a second eighth.
func (l *MemoryLimit) AllowsWindow(tenant *Meter, bytes int64) bool {
	if l == nil {
		return true
	}
	unused := l.budgetBytes/windowsDivisor - l.process.Bytes(MemoryWindows)
	held := tenant.Bytes(MemoryWindows) + bytes
	if held <= l.budgetBytes/guaranteedDivisor {
		return bytes <= min(unused+l.budgetBytes/windowsDivisor, l.FreeBytes())
	}
	if bytes > unused || l.isShared() && held > unused {
		return false
	}
	return l.Allows(tenant, bytes)
}

// IsLagging reports whether the tenant's subscriptions hold so many frames that they should give up
// their queues.
func (l *MemoryLimit) IsLagging(tenant *Meter) bool {
	if l.isFarFromLimit(tenant, 0) {
		return false
	}
	held := tenant.Bytes(MemoryDeliveries)
	return held > l.budgetBytes/guaranteedDivisor && held > l.FreeBytes()/2
}

// IsExceeded reports whether the tenant holds so much that connections must be closed.
func (l *MemoryLimit) IsExceeded(tenant *Meter) bool {
	return !l.isFarFromLimit(tenant, 0) && l.IsExceededAfter(tenant.ConnectionBytes(), 0)
}

// IsExceededAfter is like IsExceeded for a tenant that will hold heldBytes of connection memory
// after releasedBytes, of any tenant, have been freed.
func (l *MemoryLimit) IsExceededAfter(heldBytes, releasedBytes int64) bool {
	if l == nil || heldBytes <= l.budgetBytes/smallHolderDivisor {
		return false
	}
	// If connections hold this little, state has filled the budget, and closing them would not help.
	if l.process.ConnectionBytes()-releasedBytes <= l.budgetBytes/4 {
		return false
	}
	free := l.FreeBytes() + releasedBytes
	return free < 0 || l.isShared() && heldBytes > max(3*free, l.budgetBytes/8)
}

// Check signals Pressure if IsExceeded is true for the tenant. Call it after charging a buffer.
func (l *MemoryLimit) Check(tenant *Meter) {
	if l.IsExceeded(tenant) {
		l.Signal()
	}
}

// Signal signals Pressure.
func (l *MemoryLimit) Signal() { pace.Wake(l.pressure) }

// Pressure returns the channel on which the goroutine that closes connections waits. It is nil if
// there is no limit.
func (l *MemoryLimit) Pressure() <-chan struct{} {
	if l == nil {
		return nil
	}
	return l.pressure
}

// Await blocks while IsExceeded is true for the tenant, which lasts until closed connections have
// freed their memory. Call it before a large allocation. It fails only if ctx ends.
func (l *MemoryLimit) Await(ctx context.Context, tenant *Meter) error {
	for ctx.Err() == nil && l.IsExceeded(tenant) {
		l.Signal()
		pace.Sleep(ctx, awaitInterval)
	}
	return context.Cause(ctx)
}
