// Package migrate finds what would behave differently if a Kafka cluster moved to felix.
//
// [ClientOptions] turns the properties of a Java client into options for franz-go. [Read] takes a [Snapshot] of the
// cluster, and [Check] derives the findings from the snapshot without any I/O. The rules for topic settings and ACLs
// are those of the broker's Kafka listener.
//
// # Invariants
//
//  1. Read changes nothing. It sends only Metadata without auto-creation, DescribeConfigs, DescribeAcls,
//     DescribeUserScramCredentials and ListGroups. It avoids FindCoordinator, which can create the offsets topic.
//  2. Anything that could not be read is a finding. Kafka silently omits the topics and groups that a client may not
//     see, so Read tests for the permissions that make those lists complete.
//
// # Decisions
//
// Check does not connect to felix, because it is meant to run before a felix cluster exists. It assumes felix's default
// settings and three replicas.
package migrate
