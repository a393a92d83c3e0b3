// Package kafkaacl translates between Kafka's ACLs and the rules of package rbac. It has no state and does no I/O.
// The Kafka listener uses it for the ACL APIs, and [Check] tells a tool whether felix would accept an ACL.
//
// A namespace plays the part of a Kafka cluster. Each ACL is exactly one rule:
//
//	User:alice  READ  TOPIC  LITERAL   orders   user:alice  kafka.topic.read  topic:T/N/orders
//	User:alice  READ  GROUP  PREFIXED  shop-    user:alice  kafka.group.read  kafka-group:T/N/shop-*
//	User:key:ci CREATE CLUSTER kafka-cluster    key:ci      kafka.cluster.create  namespace:T/N
//
// # Invariants
//
//  1. An ACL is either translated exactly or refused. The Kafka listener's TestACLsMatchKafkasAuthorizer compares
//     the responses to real requests with a model of Kafka's authorizer.
//  2. [FromRule] reverses [ACL.Rule], so an ACL reads back as it was written.
//
// # Decisions
//
// ACLs have actions of their own, because each native action allows more than the similar ACL. For example,
// stream.subscribe allows every group, and stream.publish can create the stream.
//
// FromRule also shows the native rules that have a close counterpart, so that Kafka's tools can see and revoke them.
// It does not show roles, or rules that reach beyond the namespace.
//
// ALTER on the cluster is refused. In Kafka it lets its holder grant anything, whereas a caller in felix can grant
// only what it holds.
package kafkaacl
