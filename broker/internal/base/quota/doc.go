// Package quota counts the resources that each tenant uses on one broker, and compares them with
// the tenant's limits. Shards, the catalog and the request path all charge the same [Tenant], so
// that a limit holds regardless of the protocol through which a request arrives.
//
// # Memory
//
// Every allocation that a client can cause is charged in bytes to a flow.Meter. The meters form a
// tree with the levels process ([Table.Memory]), tenant ([Tenant.Memory]) and connection. Memory
// belongs to one of three classes, and each class has its own way to stay within the budget:
//
//	class        examples                        at the limit
//	state        shards, groups, keys            requests that add state are rejected
//	evictable    replay rings, cache values      the oldest data is evicted
//	connection   buffers, windows, deliveries    backpressure; then the largest holder is closed
//
// # Fair shares
//
// A tenant's share of a shared resource is a dynamic threshold (Choudhury and Hahne, "Dynamic queue
// length thresholds for shared-memory packet switches", 1998): a tenant may take more only while it
// holds less than the amount that is still free. One greedy tenant therefore gets half of the
// resource, and n greedy tenants get 1/(n+1) each, which leaves as much again for the others. The
// rule needs no list of active tenants and no lock. It applies only while the broker has more than
// one tenant.
//
// A tenant that was alone may therefore hold all the memory for state, which cannot be taken back. So that a
// later tenant can start, state may exceed its limit by a reserve of one sixteenth. The same threshold divides the
// reserve, which excludes every tenant that already holds more.
//
// # Limits
//
// A tenant's limit is its own limit, which the catalog sets from the stored quota, or else the
// table's default. Defaults, like fair shares, apply only while the broker has more than one tenant.
//
// # Writes of consumers
//
// Consumers write to the disk too, but they must keep working while publishers exhaust a quota, because
// consuming may be what frees the space. They therefore have separate allowances on each broker, which derive
// from the same quotas. Kafka groups and dead letters may each hold as much as the storage quota. In one second,
// Kafka groups may write as much as the publish rate or the storage quota, whichever is lower.
//
// # Threading
//
// All types are safe for concurrent use. Only the methods of Table take a lock. The methods of
// Tenant use atomic operations and never block, so event loops may call them.
//
// Counters that change with each request are written through the credit of a core, as package flow
// describes. Checks first compare an upper bound that includes this credit, and read the cache lines of
// the other cores only near a limit. Credit therefore changes neither decisions nor reported usage.
//
// # Invariants
//
//  1. All holders of a tenant's name see the same Tenant for as long as any of them refers to it.
//  2. Limits apply to new requests only. Recovery and replication charge the state that they load
//     with Add, which never fails.
package quota
