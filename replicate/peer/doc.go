// Package peer is the transport between the brokers of a cluster: mutually authenticated TLS 1.3
// over TCP.
//
// It owns the peer port, the cluster's certificate authority, and the authentication of join
// requests. A Host interprets the frames and decides which peers are members. Start reading at
// Mesh.Send for the outbound side, and at Mesh.serve for the inbound side.
//
// # Threading
//
// A Mesh may be used from any goroutine. Send and Flush never block, so event loops can call them.
//
// A broker dials each peer once per channel (consensus, forwarded requests and bulk), so replication
// never queues behind publishes. Connections carry frames only from the dialler to the acceptor.
// Flush writes directly if the socket accepts the data at once, and otherwise leaves it to the
// connection's goroutine. Each accepted connection has a goroutine that reads it.
//
// # Formats
//
// A frame is a little-endian uint32 length followed by that many bytes. TLS ALPN selects one of two
// protocols:
//
//	felix-peer/4   one JSON handshake frame in each direction, then frames from the dialler
//	felix-join/4   one JSON joinMessage frame in each direction
//
// The files in testdata pin the JSON messages. Brokers with an older peer protocol fail ALPN
// negotiation, so neither side ever parses the other's messages.
//
// # Invariants
//
//  1. A frame reaches the Host only if its sender presented a peer certificate from a trusted
//     authority and the Host admitted the sender's key.
//  2. The frames of one channel arrive in order. If a frame is lost, the sending Host's OnDisconnect
//     is called before any later frame is sent.
//  3. Both sides of a join request prove that they know the secret, with proofs that are bound to the
//     TLS connection. The JoinHandler sees the request, and the requester accepts the response, only
//     after the respective proof.
//
// # Limits
//
//   - Send returns false while more than maxQueuedBytes are queued on the connection.
//   - At most maxPendingHandshakes inbound connections are unauthenticated at a time. Each has
//     handshakeTimeout to authenticate, with a frame of at most maxHandshakeBytes. A further
//     connection evicts an older connection.
//   - A frame that is larger than maxFrameBytes closes its connection.
//
// # Decisions
//
// Every broker holds the authority's private key and issues its own certificates at each start, so
// no certificate expires for want of an operator to renew it. A certificate alone therefore does not
// make a member: the catalog must also list the broker's key.
//
// During a rotation a broker trusts two authorities. The new authority's key travels through the
// catalog, encrypted for each member's node key (Mesh.Seal), so that the catalog's ordering and
// durability apply to it and neither backups nor removed brokers can read it.
package peer
