// Package flow provides the primitives for backpressure and rate limiting.
//
//	Budget              limits the bytes in use
//	SharedBudget        divides a limit fairly among tenants and their connections
//	Meter               counts the memory of a connection, a tenant or the process
//	ChunkPool           recycles read buffers and charges them while they are in use
//	Window              limits the publishes in flight on one client stream
//	Quota               limits a tenant's publish rate across all cores
//	RequestRateLimiter  limits a connection's other requests
//	TokenBucket         implements the token bucket for both rates
//	PendingConns        limits the connections that have not authenticated yet
//
// While capacity is available, acquiring it costs a few atomic operations and takes no lock.
// Otherwise goroutines block. Except in a SharedBudget, they are admitted in arrival order.
//
// # Fair shares
//
// A [SharedBudget] applies a dynamic threshold at two levels. After a reservation, a tenant may hold
// no more than is still free, and a connection no more than its tenant could still take. One greedy
// tenant therefore gets half of the budget, and one greedy connection a third. With a single tenant,
// only the second rule applies, and a connection gets half. A large reservation must also leave up
// to a quarter of the budget free for smaller reservations.
//
// Each connection has its own queue of waiters. Tenants take turns, and so do the connections of a
// tenant. A waiter that exceeds its share is skipped, so it never blocks another connection.
//
// A request can be too large for any share. A connection that holds little may then take an
// overdraft, which does not count against the limit. There is at most one large overdraft at a time.
// A frame reserves all its memory at once, so incomplete frames cannot deadlock.
//
// Shares cannot help once several clients have stopped in the middle of a [Transfer]. While requests
// wait, [Contention.MustEnd] selects the transfers that the caller must end:
//
//	the waiter                             the holder                         ends after
//	a tenant within its share, no penalty  a tenant over its share            250 ms with under 1/64 of the transfer
//	the same                               the same                           500 ms with under half of it
//	any connection that holds little       the same, or the waiter's tenant   2 s with under 1/256 of it
//
// The holder's tenant then has a penalty for 10 s, during which other tenants are served first.
// Times count only while the budget has waiters. For the last rule, a sender that had to wait gets as
// much time again to resume, because TCP doubles its retransmission timeout during the wait.
//
// # Threading
//
// All types are safe for concurrent use, except that only one goroutine may call Window.Acquire and
// Window.Wait, and only one may call SharedBudget.Tick and use its result.
//
// # Invariants
//
//  1. A cancelled wait holds no reservation.
//  2. A non-blocking attempt fails while other goroutines are waiting, so it cannot overtake them.
//     Quota.ChargeOrDelay is an exception, and a Share considers only its own waiters.
//  3. A waiter stops being counted before it is woken, so its next non-blocking attempt can
//     succeed.
//
// A [MemoryLimit] compares a tree of meters with the memory budget, and decides which tenant must give
// way.
package flow
