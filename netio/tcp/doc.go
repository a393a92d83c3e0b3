// Package tcp is one TLS 1.3 connection over TCP as a two-way stream, for the broker and for the client.
//
// It owns the descriptor, what is sealed and not yet sent, and the rules by which a connection counts as lost. It
// leaves to its users listeners, certificates, frames and every bound on time but that of a silent peer.
//
//	Write, TryWriteAll --> crypto/tls seals --> socket.out gathers --one system call--> kernel
//	Read, Peek         <-- crypto/tls opens <------------------------------------------ kernel
//
// # Threads
//
// One goroutine reads. Any number may write: each write leaves as a whole. The other methods may be called from any
// goroutine. TryWriteAll and CloseWrite never wait, so that a core's loop can call them; what the kernel does not take
// waits in a goroutine, which ends with the connection.
//
// # Ends
//
//	Read returns           it means
//	io.EOF                 the peer has called CloseWrite: it has said everything, and can still read
//	a timeout              the deadline of SetReadDeadline has passed; reading can go on
//	any other error        the connection was lost, or CancelRead was called; a lost one ends Context, too
//
// # Invariants
//
//  1. The lock writing is held from the first record of a write until the kernel has the last one.
//  2. After the handshake socket.Write only gathers. It runs under a lock of crypto/tls that every write takes, also
//     those that must not wait.
//  3. crypto/tls gets no write deadline: after one that has passed it refuses every further write.
//
// # Limits
//
// 64 KiB are sealed at a time; TryWriteAll takes no more. A peer that is silent for 6 s is lost.
//
// # Decisions
//
//   - A peer is lost when it answers no keep-alive, or has not acknowledged what it had room for, for 6 s. No
//     TCP_USER_TIMEOUT: it also ends the connection of a peer that lives and does not read (Linux 6.18, 2026-12-17: after
//     6.6 s), which is how a slow subscriber or a publisher that is held back looks. So the kernel is asked every 2 s
//     for as long as something is unacknowledged (socket_linux.go). Other systems know keep-alives only, and TryWriteAll
//     waits there; they run clients.
//   - The kernel only knows the next hop, and a proxy answers keep-alives even when it forwards nothing. Heartbeats
//     (heartbeat.go) test the whole path and the peer's process. Both sides send them from a timer, not in response
//     to a ping, because a ping would wait behind the data of a connection that is under backpressure.
//   - Reads take what has come and open every whole record of it, so that a byte that was peeked never makes the next
//     read wait for more.
//
// Start reading at conn.go.
package tcp
