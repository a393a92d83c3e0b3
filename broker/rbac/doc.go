// Package rbac decides who may do what. It has no socket, disk, clock or lock: a tenant's rules, keys, issuers and
// quotas are a value (Tenant) that only Apply changes, and what somebody may do is compiled from it (Grants).
//
// It leaves to others: who shows a token (package identity), keeping and locking the value (broker/internal/catalog, whose
// journal holds the changes), and asking before each request (netio, broker/internal/admin, by the table in needs.go).
//
// # Words
//
//	subject     who has rights: a principal, group:ISSUER#NAME, or role:NAME
//	principal   hex SHA-256 of an issuer and its subject; key:NAME; cert:SAN; any other word, such as p:alice
//	permission  action:object, as in stream.publish:stream:t1/default/orders; in rules and in tokens
//	rule        gives a subject a permission; grouping: gives a subject a role with everything the role has
//	bound       permissions that a token is narrowed to
//
// # Objects
//
//	tenant:T  namespace:T/N  stream:T/N/S  group:T/N/S/G  cache:T/N/C  cache:T/N/C/KEY  cache:T/N/C/PREFIX*
//	node:ID   cluster:*
//
// A * stands for a whole name, and only others follow it: stream:T/N/*, stream:T/*/*, namespace:T/*. An Object is the
// path of names in front of the first *, so that one contains another if it is its prefix. The kind is not in it: each
// action is about one kind. cluster:* contains nodes and no tenant, and no tenant contains it.
//
// # Actions
//
//	tenant.manage > ns.manage > stream.manage > stream.publish, stream.subscribe > group.consume; group.manage
//	                            cache.manage  > cache.read, cache.write
//	                            ns.view: names and settings, no payload
//	rbac.view, rbac.policy.manage, rbac.assignment.manage: on the part of the tenant whose rules they are about
//	node.manage > node.view; tenant.manage on cluster:*: to make and delete tenants, and to set their quotas
//	cluster.manage: everything everywhere
//
// # A change
//
// Check judges a Change against the value as it is, inside the command that makes it; Apply carries it out and is all
// that does. Whoever gives or takes rights must have them: by a rule, by a role, by a key in whose name they are, by
// barring whom they belong to. Whoever changes an issuer can speak as any of its people, and must have what they have.
//
// # Invariants
//
//  1. Nothing given is nothing allowed; no rule takes away. Grants have what rules and bound have in common.
//  2. Nobody can give more than they have, by any sequence of changes (TestNoPrivilegeEscalation).
//  3. The same changes with the same revisions make the same Tenant, and so does its JSON, which is its snapshot.
//  4. A tenant that has an administrator keeps one. Only a key's expiry takes the last away: then there is the socket.
//  5. Revisions are not used again, so neither are signing keys (Generations) nor the life of a tenant (Born).
//
// # Limits
//
// A tenant has 10,000 rules and as many groupings, 1,000 keys, 16 issuers, 10,000 barred principals and 8 generations
// of signing keys: then *LimitError. Subjects, objects of rules and the text fields of an issuer have
// at most 1,024 bytes each, and an issuer has at most 32 audiences. Package catalog limits the total.
//
// # Decisions
//
// An evaluator of our own: with 1,000 rules Casbin takes 1 ms for a decision and cedar-go 0.2 ms; neither can tell
// whether one pattern contains another, which delegation needs. Grants compiled for a session answer in a
// hundredth of the time of a signature (BenchmarkAllowed), and a publish asks only when its session's epoch has moved
// (package identity).
//
// The roles in roles.go are the same in every tenant and cannot be changed: a tenant makes its own beside them.
//
// Start reading at object.go, then grants.go, tenant.go, check.go, needs.go.
package rbac
