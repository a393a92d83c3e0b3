// Package tcp provides a bidirectional stream over TLS 1.3 and TCP, for both the broker and the
// client. [Plaintext] omits TLS, for clients on the same machine.
//
// It adds non-blocking writes, write coalescing and dead-peer detection to crypto/tls. Callers are
// responsible for listeners, certificates, framing and all other timeouts.
//
//	Write, TryWriteAll --> crypto/tls --> socket.sendBuf --(one system call)--> kernel
//	Read, Peek         <-- crypto/tls <------------------------------------ kernel
//
// # Threading
//
// Only one goroutine may read at a time. Any number of goroutines may write, and writes are never
// interleaved. The other methods may be called from any goroutine. TryWriteAll and CloseWrite never
// block, so an event loop may call them. If the kernel cannot accept the data, a goroutine sends it
// later.
//
// On Linux, [Conn.Detach] moves a connection from the Go runtime's poller to a poller of the caller.
// An event loop can then read it with TryRead. Each call consumes a limited amount of TLS overhead, so a
// flood of key updates or tiny records cannot occupy the loop.
//
// # Read errors
//
//   - io.EOF means that the peer called CloseWrite. The peer can still read.
//   - A timeout means that the deadline of SetReadDeadline has passed. Reading can continue.
//   - Any other error means that CancelRead was called or that the connection is lost. A lost
//     connection also cancels its Context.
//
// # Invariants
//
//  1. writeMu is held from the encryption of a write's first record until the kernel has accepted
//     its last record.
//  2. After the handshake, socket.Write only buffers. It must not block, because it runs under a
//     crypto/tls lock that non-blocking writes also need.
//  3. Write deadlines are ignored, because crypto/tls rejects all writes after a deadline has
//     expired.
//
// # Limits
//
// At most 64 KiB are encrypted at a time. A peer that does not respond for 6 s is considered lost.
//
// # Decisions
//
//   - A peer is lost if, for 6 s, it neither responds to keep-alives nor acknowledges data that
//     fits its receive window. TCP_USER_TIMEOUT is unsuitable, because it also disconnects a live
//     peer that does not read (after 6.6 s on Linux 6.18, 2026-12-17). Slow subscribers and
//     publishers under backpressure look like that. Instead, TCP_INFO is polled every 2 s while
//     data is unacknowledged (socket_linux.go). Other operating systems use only keep-alives, and
//     TryWriteAll may block there.
//   - The kernel sees only the next hop, and a proxy responds to keep-alives even when it forwards
//     nothing. Heartbeats (heartbeat.go) test the whole path and the peer's process. Both sides
//     send them from a timer instead of replying to pings, because a ping would be queued after the
//     data of a connection that is under backpressure.
//   - Reads and writes use RawSyscall on Linux, because they never wait. An ordinary system call wakes the runtime's
//     monitor thread after every idle period, and that thread took 8 % of a cluster's CPU time at 10 MB/s.
//   - The Go client also makes raw calls. They save up to 10 % of its CPU time, and shorten a lone publish if the client
//     has a CPU of its own. If it shares two virtual CPUs with the broker, the effect depends on the host. A lone publish
//     without fsync took 117 µs instead of 142 µs on one host (2027-01-08), and 51 µs instead of 38 µs on another
//     (2027-01-05), whose kernel then ran the two processes on different CPUs.
//   - Read decrypts all complete records that have been received. A read after Peek therefore
//     returns the available data without blocking for more.
package tcp
