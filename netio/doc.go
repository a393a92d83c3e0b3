// Package netio accepts client connections over QUIC and over TLS on TCP, limits their number and
// their memory, and passes each connection to a [Handler]. It knows nothing about the protocol that
// the handler speaks.
//
// The subpackages hold the layers below and beside it: udp and tcp wrap the sockets, which
// package sockets opens, flow has budgets and rate limiters, and wire is the FLX1 codec. Package memnet
// is an in-memory network for tests, and localpeer finds the account of a client on loopback.
//
// # Ports
//
// A [Server] listens on one shared port. With more than one listening core, each of these cores
// also has a dedicated port, so that a client can connect directly to the core that owns its shard.
// Every UDP port has a TCP port with the same number. [Server.AddTCPPort] adds a port for another
// protocol, whose connections count against the same limits.
//
// # Threading
//
// Each connection is assigned to the core whose socket accepted it, and has one goroutine that runs
// [Handler.ServeConn]. A handler can lend a TCP stream to that core's event loop; see
// [LoopReadable]. Nothing else in this package runs on a loop, and all exported methods are safe for
// concurrent use unless their comments state otherwise. An event loop may call
// [SendStream.TryWriteAll] and [Memory.CheckBudget], which never block.
//
// # Transports
//
// A [Conn] hides the differences between the two transports. Only quic.go imports quic-go, and only
// tcp.go imports netio/tcp. A TCP connection carries exactly one stream:
//
//	QUIC                  TCP
//	stream                connection; connections that present the same secret are one client
//	FIN                   close_notify, after the last response
//	close with a code     the handler's close message, then close_notify
//	STOP_SENDING          none; input is discarded for 1 s, then the socket is closed
//	receive window        socket buffers, which start small and grow to 1 MiB each under load, or more on a long link
//
// # Invariants
//
// A new transport must keep these invariants.
//
//  1. A connection acquires a reservation from the limiter before its handshake uses any CPU time, and
//     releases it exactly once, after it has ended.
//  2. The connection's context ends when either side closes it. All blocked calls then return.
//  3. Data that the client has sent and the handler has not read is limited by a receive window.
//     The window is charged to the memory budget and grows only if the budget allows it.
//  4. TryWriteAll never blocks.
//  5. CancelRead stops input only. Responses still reach the client, and Close lets it read them all.
//  6. An error ends its direction of a stream, unless the error is an expired read deadline.
//
// # Limits
//
// [Limits] lists the limits on connections, and [PeerLog] limits the log lines that clients can
// cause. [Memory] charges connections to their tenants. When a tenant exceeds its [flow.MemoryLimit],
// the evictor closes that tenant's connections, largest first. Unauthenticated connections together
// count as one tenant, which may hold a quarter of the budget. A handshake is never rejected for
// lack of memory, because its tenant is not known yet.
//
// Unauthenticated connections have their own limits and never count as clients. At those limits, and
// at the limit on file descriptors, a new connection evicts an unauthenticated connection; see
// [flow.PendingConns].
//
// # Decisions
//
//   - Each listening core has two QUIC transports, one for the shared port and one for its dedicated
//     port. The first byte of a connection ID names the core, so that a connection stays on its core
//     when the client's address changes.
//   - TCP connections to the shared port are assigned to the cores round-robin. SO_REUSEPORT would
//     allow another process of the same user to bind the port as well.
//   - A QUIC connection is closed when its large packets stop arriving, because only a new connection
//     discovers a lower path MTU; see udp.WatchBlackHole.
//   - The server sizes the socket buffers itself, because the kernel's autotuning would bypass the memory
//     budget. Like that autotuning, it follows the bytes that are delivered per round trip (tcp_buffers.go).
//   - At most four TLS handshakes over TCP compute at a time per core. Further connections wait in
//     the kernel's accept queue.
package netio
