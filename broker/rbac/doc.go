// Package rbac implements role-based access control. A [Tenant] holds one tenant's rules, API keys,
// issuers and quota, and [Grants] are the permissions compiled from it for one caller.
//
// The package does no I/O and has no clock or lock. Package auth authenticates callers, package
// catalog stores tenants as immutable snapshots, and the protocol handlers authorize each
// request against a [Requirement].
//
// # Terms
//
//	subject     holder of permissions: a principal, group:ISSUER#NAME or role:NAME
//	principal   key:NAME, user:NAME, cert:SAN, the hex SHA-256 of an issuer and its subject
//	            claim, or any other name, such as p:alice
//	permission  action:object, such as stream.publish:stream:t1/default/orders
//	rule        grants a permission to a subject
//	binding     assigns a role to a subject; the REST API calls it a grouping
//	scope       the permissions that a token is restricted to
//
// # Objects
//
//	tenant:T  namespace:T/N  stream:T/N/S  group:T/N/S/G
//	cache:T/N/C  cache:T/N/C/KEY  cache:T/N/C/PREFIX*
//	transaction:T/N/ID  transaction:T/N/PREFIX*
//	topic:T/N/S  topic:T/N/PREFIX*  kafka-group:T/N/ID  kafka-group:T/N/PREFIX*
//	node:ID  cluster:*
//
// The wildcard * replaces a whole name, and only further wildcards may follow it: stream:T/N/*,
// stream:T/*/*, namespace:T/*. An [ResolveObject] is the path before the first wildcard, so containment is
// a prefix test. The path omits the kind of object, because the action implies it. cluster:*
// contains the nodes and does not overlap with any tenant.
//
// # Actions
//
// Each action implies the actions that are indented below it.
//
//	tenant.manage          on cluster:*, it creates and deletes tenants and sets their quotas
//	  ns.manage
//	    ns.view            names and settings, but no payloads
//	    stream.manage
//	      stream.publish
//	      stream.subscribe
//	        group.consume
//	      group.manage
//	    cache.manage
//	      cache.read
//	      cache.write
//	    transaction.write  use of a transactional ID, which fences its previous user
//	node.manage
//	  node.view
//	cluster.manage         implies every action on every object
//
// rbac.view, rbac.policy.manage and rbac.assignment.manage apply to the rules of the part of the
// tenant on which they are granted.
//
// # Kafka's ACLs
//
// The actions kafka.TYPE.OPERATION (kafka_actions.go) each allow what one of Kafka's ACLs allows, and
// package kafkaacl translates between the two. A request of the Kafka listener needs either its native
// actions or its Requirement.KafkaAction. A topic has the path of its stream, so that a native action
// can imply the Kafka actions that its holder may grant. Other listeners ignore these actions, with
// one exception: reading both a topic and a Kafka group amounts to group.consume for that pair.
//
// # Changes
//
// The catalog calls [Tenant.CheckChange] on the current state and then [Tenant.WithChange], within a
// single command. A caller can grant or revoke only permissions that it holds itself. This covers rules,
// role bindings, API keys, passwords and denylist entries. A caller that changes an issuer could
// impersonate any of the issuer's users, and so must hold all their permissions. The same applies to
// denying a group, whose members are unknown. Denying a user requires the permissions of all groups, and
// denying a certificate name requires the permissions of all certificate names.
//
// The JSON forms of [Change] and [Tenant] are part of the catalog journal format. The files in
// testdata pin them.
//
// # Identities
//
// An identity is an API key, a user or an issuer. Its rules, roles and quotas end in the change that removes it
// (lifecycle.go). An issuer has those of its groups. The principals of its users do not reveal their issuer, so
// their grants end with the tenant's last issuer. A denylist entry grants nothing, and stays.
//
// A grant needs an existing identity, and a new identity starts without grants, whatever is stored under its name.
// The exception is Change.MayPrecedeIdentity, for Kafka's tools. Such a grant begins the identity's incarnation,
// which its creation continues. State outside this package refers to Tenant.Incarnations or calls
// [Tenant.HasEnded], so that it does not pass to a later identity of the same name.
//
// # Invariants
//
//  1. Access is denied by default, and rules only add permissions. Grants are the intersection of
//     the rules and the token's scope.
//  2. No sequence of changes lets a caller grant more than it holds (TestNoPrivilegeEscalation).
//  3. The same changes at the same revisions produce the same Tenant, as does decoding its snapshot.
//  4. No change removes a tenant's last administrator, and an expired key does not count as an
//     administrator. The last administrator's key can still expire;
//     access is then restored through the Unix socket in the data directory.
//  5. Revisions are never reused, so neither are signing key generations or CreatedRevision.
//
// # Limits
//
// A tenant has at most 10,000 rules, 10,000 role bindings, 1,000 API keys, 1,000 users, 16 issuers,
// 10,000 denylist entries and 8 signing keys. Beyond these, CheckChange returns a *[LimitError]. Subjects, objects of rules
// and the text fields of an issuer have at most 1,024 bytes each, and an issuer has at most 32
// audiences. Package catalog limits the total size.
//
// # Decisions
//
// The evaluator is custom. With 1,000 rules, Casbin takes 1 ms per decision and cedar-go 0.2 ms, and
// neither can decide whether one pattern contains another, which delegation requires. A check
// against compiled Grants costs about 1 % of a signature verification (BenchmarkAllowed), and a
// publish repeats it only after its session's epoch has changed (see package auth).
//
// Each tenant has one index of its rules, sorted by object (index.go). Grants are a bit set of
// subjects over that index, so they take at most 2 KiB plus the token's scope, however many rules,
// roles and groups apply. A check costs two binary searches for each enclosing object that has rules.
//
// The standard roles in roles.go are identical in every tenant and cannot be changed. Tenants can
// define additional roles.
//
// Start reading at object.go, then index.go, grants.go, tenant.go, check.go and requirements.go.
package rbac
