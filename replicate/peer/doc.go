// Package peer is the transport between the brokers of a cluster: mutually authenticated TLS 1.3
// over TCP.
//
// It owns the peer port, the cluster's certificate authority, and the authentication of join
// requests. A Host interprets the frames and decides which peers are members. Start reading at
// Mesh.Send and Sender for the outbound side, and at Mesh.serve for the inbound side.
//
// # Threading
//
// A Mesh may be used from any goroutine. Each core has a Sender, whose methods never block.
//
// A broker keeps two shared connections to each peer, for heartbeats and for RPCs. The first also
// detects that the peer's process has exited. In addition, each core has its own connections for Raft
// messages and for forwarded requests, so cores share no lock and encrypt in parallel, and replication
// never queues behind publishes. A core dials a peer when it first needs the connection, queues its
// frames in the meantime, and closes the connection after coreLinkIdleTimeout without use. The acceptor
// does not know which core has dialled, so brokers may have different numbers of cores.
//
// A core has two connections for Raft messages, so that heartbeats and responses can bypass large entries. Priorities
// within one connection would not suffice, because the kernel's send buffer can hold seconds of data. The acceptor
// handles the frames of all channels alike.
//
// Connections carry frames only from the dialler to the acceptor.
// Flush writes directly if the socket accepts the data at once, and otherwise leaves it to the
// connection's goroutine. Each accepted connection has a goroutine that reads it. After a Raft message,
// that goroutine lends the connection to the event loop of the message's lane; see LoopHost.
//
// # Formats
//
// A frame is a little-endian uint32 length followed by that many bytes. TLS ALPN selects one of two
// protocols:
//
//	felix-peer/4   one JSON handshake frame in each direction, then frames from the dialler
//	felix-join/4   one JSON joinMessage frame in each direction
//
// An empty frame ends an idle connection. The acceptor responds with one byte after it has handled all
// earlier frames, and neither side calls OnDisconnect.
//
// The files in testdata pin the JSON messages. The cluster version does not change the two ALPN names.
//
// # Invariants
//
//  1. A frame reaches the Host only if its sender presented a peer certificate from a trusted
//     authority and the Host admitted the sender's key.
//  2. The frames that one Sender, or Mesh.Send, sends on one channel arrive in order, even across the
//     closing of an idle connection. If a frame is lost, the sending Host's OnDisconnect is called
//     before any later frame is sent. The frames of different Senders have no order.
//  3. Both sides of a join request prove that they know the secret, with proofs that are bound to the
//     TLS connection. The JoinHandler sees the request, and the requester accepts the response, only
//     after the respective proof.
//
// # Limits
//
//   - Send returns false while more than maxQueuedBytes are queued on a shared connection, or on all
//     cores' connections of one channel to one peer. Each connection may queue reservedQueueBytes more.
//   - The cores run at most maxCoreDials handshakes with one peer at a time, and none while the shared
//     connection to that peer is down.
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
