// Package localpeer restricts a loopback listener to some accounts of the machine. A broker without identities uses
// it to admit only its own user and root.
//
// A listener passes each new connection to a [Guard], which stores its verdict in the connection's context. The
// connection stays open in any case, so that health probes work and a rejected client learns the reason. The code
// that authenticates a request reads the verdict with [Verdict].
//
// # The lookup
//
// TCP and UDP have no SO_PEERCRED. Linux instead reports the owner of a socket through sock_diag(7). A request for
// one exact pair of addresses is a lookup in the kernel's hash table, needs no capability, and completes before
// the send returns. Other systems have no such request; see [IsSupported].
//
// # Invariants
//
// Every doubt ends in a rejection.
//
//  1. A socket without an inode has no owner. It is closed or not yet accepted, and the kernel may report user 0.
//  2. A TCP socket must be connected to the listener's address, because the lookup falls back to listening sockets.
//     The accepted socket must still be connected afterwards, or another client could have reused the addresses.
//  3. A QUIC client is the socket that receives the listener's datagrams, which may be unconnected, bound to a
//     wildcard and dual-stack. The same socket must do so before and after the handshake. A client cannot forge that,
//     because it needs these datagrams to finish the handshake.
//  4. The port of a QUIC client must be ephemeral. Fixed ports, such as that of mDNS, are shared with SO_REUSEADDR,
//     which lets one account receive the datagrams for the socket of another.
//  5. In a user namespace, the overflow user stands for every unmapped account, and therefore identifies none.
//
// A proxy or a tunnel counts as the account that runs it. The address in a PROXY header is ignored.
//
// # Threading
//
// All functions are safe for concurrent use. A check makes a few system calls that do not wait. It runs once for a
// TCP connection and twice for a QUIC connection, and never on an event loop.
package localpeer
