// Package membership decides whether a broker belongs to a cluster, and keeps the identity with which it proves that.
// It bootstraps and joins clusters, admits new brokers, and rotates the cluster's certificate authority (CA). Package
// cluster runs the node once it is a member. A standalone broker has a Membership without a node.
//
//	file            responsibility
//	membership.go   the identity, the peer port and the life of the node
//	bootstrap.go    starts the node after a restart, or as the first node of a new cluster
//	join.go         both sides of a join
//	invitations.go  the join tokens that this broker has issued
//	refetch.go      replaces a corrupt catalog with the copy of a peer
//	rotation.go     the rotation of the CA
//	backup_ca.go    carries the CA through a backup
//	readiness.go    the age of the catalog, and the reasons why clients should use another broker
//	denylist.go     the subjects that this broker rejects without asking a quorum
//
// # Threading
//
// A starting broker calls these methods in order, on one goroutine, and creates its other components between them:
//
//	JoinIfNeeded  before it opens the catalog, which a join replaces
//	Resume        once it has read the catalog
//	Attach        once it has created the catalog
//	NewNode       before the event loops start, and only if the catalog has a layout
//	Start         once the event loops run
//
// The peer port may accept requests from the first of these steps. It admits no broker until the node has started.
// After Start, all methods may be called from any goroutine except an event loop.
//
// # Formats
//
// The messages of a join and of a refetch are JSON, and the files in testdata pin them and the join token. Package
// datadir has the formats of meta/cluster, meta/node-key and meta/peers.
//
// # Invariants
//
//  1. A broker that has streams or identities of its own never joins, because that would discard them.
//  2. A joining broker stores its identity before the catalog, so the next start resumes an interrupted join.
//  3. A refetched catalog is never older than the catalog that it replaces.
//  4. Invitations and the denylist exist only in memory, and end with the process.
//
// # Limits
//
// A broker remembers at most maxInvitations invitations and denies at most maxLocalDenylistEntries subjects. Further
// requests fail with a limit error. A refetch ends after catalogRefetchTimeout. A join waits until its context ends.
package membership
