// Package transact executes the transactions of the Go client. Package txn describes the protocol.
//
// A transaction arrives complete, in one request, so application code never keeps it open. Package flx authorizes
// and routes its parts, and package service admits its records. The broker that has received it then runs one attempt:
//
//  1. It begins the transaction with all participants, or learns that an earlier attempt has committed.
//  2. The shards that receive records join the transaction. If this broker is the coordinator, that overlaps step 1.
//  3. It prepares the claims and appends the batches concurrently, so that they can share a sync.
//  4. It commits if all of them have succeeded, and otherwise aborts.
//  5. It waits a limited time for the markers. The client can then read its writes, or settle its claims in another way.
//
// An attempt repeats no step and keeps no state. The client resends the transaction, possibly to another broker, and
// the coordinator aborts the earlier attempt if it is still open. If the client has gone too, the transaction times out.
//
// # Round trips
//
// Steps 1, 3, 4 and 5 each wait for one quorum, so a transaction takes four round trips between brokers. Steps 3 and 5
// take a further one if another broker leads a shard. Step 5 cannot move after the response, because the records of an
// acknowledged commit must be readable. The client keeps a producer for each broker, so the coordinator is
// usually local.
//
// # Producers
//
// A producer is the client's name for a txn.Key. The coordinator issues each key to one principal and never recreates
// it, so a request that is delayed beyond the key's expiry cannot commit a second time. The key belongs to the
// namespace of one stream of its first transaction. Later transactions may use any namespace of the tenant.
//
// # Threading
//
// Request.Admit runs on the goroutine that owns the session. Request.Execute blocks, and never runs on an event loop.
package transact
