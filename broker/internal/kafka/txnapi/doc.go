// Package txnapi serves the transaction APIs of the Kafka protocol. It authorizes transactional IDs, and passes the
// requests to package transaction/coordinator. Package txn describes the protocol.
//
// The handlers run on the connection's reader, may block, and keep no state between requests. Package kafka appends
// transactional batches, and package groupapi commits offsets in a transaction.
package txnapi
