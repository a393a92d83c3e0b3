// Package flow provides the primitives for backpressure and rate limiting.
//
//	Budget              limits the bytes in use
//	SharedBudget        divides a limit fairly among tenants and their connections
//	Meter               counts the memory of a connection, a tenant or the process
//	Counter             counts the use of a resource, with a credit for each core
//	ChunkPool           recycles read buffers and charges them while they are in use
//	Window              limits the publishes in flight on one client stream
//	Quota               limits a tenant's publish rate across all cores
//	RequestRateLimiter  limits a connection's other requests
//	TokenBucket         implements both rates, and paces background work
//	PendingConns        limits the connections that have not authenticated yet
//	Turns               orders the shards from which a consumer claims records
//	BDPEstimator        measures how large a window must be on a long link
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
// # Credit of cores
//
// A counter that all cores write for each request moves its cache line between them. Each [Core]
// therefore keeps a credit in a cache line of its own: an amount that the shared pool already counts as
// used. A request takes from its core's credit, and only reads the pool. It writes to the pool if the
// credit is too small.
//
//	resource      a core gets credit by         limit for all cores  credit returns
//	SharedBudget  releasing a reservation       1/8 of the limit     above the limit, or if any core runs short
//	Meter         freeing memory                set by NewMeter      above the limit
//	Quota         taking tokens in advance      1/64 of the burst    in SampleUsage, once per second
//
// The pool includes the credit, so a request that fits the pool fits the limit. If it does not fit, a
// SharedBudget reclaims the credit of all cores and tries again, and a MemoryLimit subtracts that
// credit. Credit therefore never causes a rejection or a wait there, and it is not reported as usage.
// Only the budget of the replay rings yields to it. The process and each tenant have separate credits,
// and connections have none, so nothing needs to be returned when a tenant or a connection ends. A
// counter allocates 64 bytes per core when it first keeps credit.
//
// The bucket of a Quota shrinks by the limit of its credit. A tenant can so lose up to 1/32 of its
// burst, but none of its rate.
//
// Near a limit, the cores must coordinate. While a SharedBudget has waiters, each release takes its
// lock, and a tenant that has exhausted a Quota takes each request's tokens from the bucket. The methods
// named SharedWrites count the writes to the pools, so that tests can keep them off the data path.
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
//  4. The pool of a Counter is never less than the amount in use.
//
// A [MemoryLimit] compares a tree of meters with the memory budget, and decides which tenant must give
// way.
package flow
