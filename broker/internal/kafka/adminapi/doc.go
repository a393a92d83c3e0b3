// Package adminapi serves the administration APIs of the Kafka protocol. The handlers run on the connection's reader,
// may block, and keep no state between requests.
//
//	request.go   the limits of one administrative request, which packages txnapi and groupapi also use
//	topics.go    creating, growing, trimming and deleting topics
//	configs.go   describing and changing settings; topic_settings.go maps them to those of a stream
//	acls.go      the ACL APIs
//	users.go     managing the SCRAM credentials of users
//	replicas.go  DescribeLogDirs and ListPartitionReassignments
//	quorum.go    DescribeQuorum, which shows the catalog's Raft group
//	quotas.go    describing and changing the rates of users
//
// # Operator tools
//
// The read-only APIs read no records, and ask another broker only to confirm that a topic is unknown. They show the
// topics that Metadata shows. Facts about the whole cluster or tenant require Client.AuthorizeView.
package adminapi
