// Package participant makes the records of a shard a participant of transactions. Package txn describes the protocol,
// and package txnindex has the state.
//
// A writer calls Join, unless Joined succeeds, and then appends batches with shard.Append.Transaction. The coordinator
// ends the transaction through Records. A shard that has stored no batch of a transaction stores no marker either.
// A NativeJoin replaces Join for the transactions of the Go client, and needs fewer round trips.
//
// All functions are safe for concurrent use. Those that take a context block, and must not be called on an event loop.
// The caller has authorized the client.
package participant
