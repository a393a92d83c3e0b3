// Package groupapi serves the APIs of Kafka's consumer groups and share groups. It authorizes and converts the
// requests. Package groups has the members and the offsets, and package sharequeue serves share consumers from work
// queues.
//
//	groups.go    permissions, error codes and FindCoordinator
//	classic.go   the classic rebalance protocol
//	consumer.go  the consumer rebalance protocol
//	offsets.go   committed offsets; transactions.go commits them in a transaction
//	admin.go     listing, describing and deleting groups
//	share_*.go   share groups
//
// The handlers run on the connection's reader, and may block. Between requests, a connection keeps only its share
// session and the last match of a regular expression.
package groupapi
