// Package flow provides the primitives for backpressure and rate limiting.
//
//	Budget              limits the bytes in use
//	Budgets             lists the budgets that a read buffer is charged to
//	Meter               counts the memory of a connection, a tenant or the process
//	ChunkPool           recycles read buffers and charges them while they are in use
//	Window              limits the publishes in flight on one client stream
//	Quota               limits a tenant's publish rate across all cores
//	RequestRateLimiter  limits a connection's other requests
//	TokenBucket         implements the token bucket for both rates
//	PendingConns        limits the connections that have not authenticated yet
//
// While capacity is available, acquiring it costs one or two atomic operations. Otherwise
// goroutines block and are admitted in arrival order.
//
// # Threading
//
// All types are safe for concurrent use, except that only one goroutine may call Window.Acquire and
// Window.Wait.
//
// # Invariants
//
//  1. A cancelled wait holds no reservation.
//  2. A non-blocking attempt fails while other goroutines are waiting, so it cannot overtake them.
//     Quota.ChargeOrDelay is the exception.
//  3. A waiter stops being counted before it is woken, so its next non-blocking attempt can
//     succeed.
//
// A [MemoryLimit] compares a tree of meters with the memory budget, and decides which tenant must give
// way.
package flow
