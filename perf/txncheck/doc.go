// Package txncheck runs transactions against a cluster and checks their history. The cluster simulator and the program
// crash both use it, and inject the faults. The checks follow Jepsen's analyses of Redpanda 21.10.1 and Bufstream 0.1.0.
//
// # Workload
//
// Kafka producers write records of mixed sizes to three streams, one of which is compacted, and commit group offsets.
// Half of them use the request versions of KIP-890. They build their own requests, so that they can misbehave:
//
//   - They repeat old requests during later transactions.
//   - They send a write while its transaction is being aborted, or afterwards.
//   - They continue after a successor has fenced them.
//   - They abandon transactions, which must then time out.
//
// Go clients publish with and without transactions. They also consume the stream Source as a work queue. Each record
// has an amount, which a transaction splits between two records of the stream Target while it acknowledges the claim.
//
// A Kafka reader and a subscriber follow all shards. At the end, new readers read them again from the start.
//
// # Checks
//
// Every record is unique and names its transaction. Each Anomaly is one check. A transaction whose commit got no
// definite response may have either outcome, but counts as committed once any client has seen a part of it.
//
// # Decisions
//
//   - The Kafka clients try the brokers in turn instead of reading metadata, so they also reach deposed leaders.
//   - Before KIP-890, a broker cannot tell a late EndTxn or TxnOffsetCommit from a request of the next transaction
//     in the same epoch. The old producers therefore repeat those only between transactions or in a later epoch, and
//     start a new epoch after a request without a response. The exception is an EndTxn on an abandoned connection.
//   - No producer commits while a write is unacknowledged. Such a write may still join its transaction until the
//     marker is stored.
package txncheck
