// Package peer is the connections between the brokers of a cluster: TLS 1.3 on TCP, with certificates both ways.
//
// It owns the peer port, the cluster's certificate authority, and the first words with a broker that wants to join. It
// leaves what frames mean, and who is a member, to its Host.
//
// # Threading
//
// A Mesh may be used from any goroutine; Send and Flush never wait, so loops call them. A broker dials each other one
// three times, for consensus, forwards and bulk, and only writes there. So replication never waits behind publishers.
// Flush writes a little itself; more is left to the connection's goroutine. Each accepted
// connection has one that reads.
//
// # On the wire
//
//	frame      u32 length, little-endian; bytes
//	felix-peer/1   a greeting as JSON each way, then frames from who has dialled
//	felix-join/1   a knock as JSON, and its answer
//
// # Invariants
//
//  1. A peer has shown a certificate that the cluster's authority has issued for peers, and the Host has
//     admitted its key.
//  2. Frames of a channel arrive in order. Behind a lost one none arrives before the Host was told.
//  3. Who knocks and who answers have each proved the secret, bound to this very connection, before
//     anything is released.
//
// # Limits
//
// maxQueuedBytes bytes wait for a connection, then Send refuses. maxPendingHandshakes connections are unknown at a time, each for
// handshakeTimeout, with frames of maxHandshakeBytes.
//
// # Decisions
//
// Every broker has the authority's key, and issues its own certificates at each start: none runs out while nobody is
// there to renew it. What makes a member is that the catalog has its key.
//
// Start reading at Mesh.Send.
package peer
