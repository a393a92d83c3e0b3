// Package fair provides a counting semaphore whose slots are shared fairly between owners, such as
// tenants. The broker uses it wherever goroutines of different tenants wait for the same thing:
// catalog commands, token verification, calls to identity providers, reads and expensive Kafka requests.
//
// # Threading
//
// A Semaphore is safe for concurrent use. Acquire blocks, so it must not be called on an event loop.
// Enqueue does not block.
//
// # Invariants
//
//  1. A free slot goes to the waiting owner that holds the fewest slots. Equal owners take turns, so
//     the number of requests that one owner queues does not lengthen the wait of another owner.
//  2. The requests of one owner are served in order.
//  3. Urgent owners go first, but alternate with other owners, which therefore cannot starve.
//
// # Limits
//
// Limits sets the number of slots, the slots per owner and the number of waiters. Handing over a slot
// takes time in proportion to the number of waiting owners.
package fair
