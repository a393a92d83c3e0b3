// Package udp provides the UDP socket that the broker, the Go client and the probes pass to every
// quic.Transport. On Linux it adds batched reads with generic receive offload (GRO), parallel sends,
// and ports that several sockets share, with routing by connection ID. On other systems a Conn is a
// plain net.UDPConn.
//
// The package owns the file descriptors, the datagrams that were read but not yet delivered, the
// cached peer addresses, and the routing between the sockets of a shared port. Callers own the
// transports, their keys and TLS settings, the assignment of ports to cores, and the flow-control
// windows that keep quic-go's own queues from overflowing.
//
// A message is one result of recvmmsg. With GRO, a coalesced message holds up to 64 datagrams from
// the same sender. A member is one of the sockets on a shared port.
//
//	kernel --recvmmsg--> reader: up to 4 messages
//	                       |  split into datagrams, route each datagram
//	                       |-- this member ------> ReadBatch --> quic-go (copied to its buffers)
//	                       |-- another member ---> that member's inbox --> its ReadBatch
//	kernel <---sendmsg--- WriteMsgUDP <-- quic-go's send goroutines, in parallel
//
// # Threading
//
// Reads on a Conn are serialized. quic-go reads from a single goroutine, which blocks in the
// runtime's poller. Sends run in parallel: they keep the descriptor open but take no lock. The
// package starts no goroutines.
//
// # Invariants
//
//  1. ReadBatch returns at least one datagram or an error that is not transient. Otherwise quic-go
//     would process the messages of the previous read again. Empty datagrams are skipped.
//  2. ReadBatch fills or replaces Buffers[0] and never retains it. quic-go v0.67 releases its pooled
//     buffer through a separate reference, so a replacement is simply garbage collected.
//  3. A *net.UDPAddr is never modified after it has been returned. A peer keeps the same
//     *net.UDPAddr for as long as it is cached.
//  4. The owner of a packet on a shared port depends only on the packet's bytes (routePacket). The
//     kernel's BPF program computes the same function, which FuzzRoute verifies.
//  5. A socket has the wake-up read deadline, which is in the past, exactly while its inbox is not
//     empty.
//  6. Members forward nothing to a closed member. Datagrams in flight while it closes are lost.
//
// # Limits
//
//   - A port has at most 64 sockets.
//   - Datagrams longer than 16 KiB are dropped and counted.
//   - The address cache holds 8,192 peers. When it is full, the older half is discarded.
//   - An inbox holds 256 datagrams. Further datagrams are dropped and counted.
//   - A send retries for 6.35 ms while the device queue is full, and then drops the packet.
//   - A socket uses 256 KiB of read buffers, at most 2 MiB for cached addresses, and at most 4 MiB
//     for its inbox. None of this memory is touched until it is needed.
//
// # Routing by connection ID
//
// The first byte of a server-chosen, 7-byte connection ID is the index of the member that owns the
// connection. A classic BPF program on the SO_REUSEPORT group reads that byte from short headers and
// from long headers with a 7-byte ID. Any other long header starts a new connection, with an ID that
// the client chose at random, and is routed by four bytes of that ID modulo the number of members.
// An attacker can pick IDs to target one member, but could do the same by picking source ports
// under the kernel's default hash.
//
// Routing in the kernel is not sufficient, for four reasons:
//
//   - A coalesced message is routed by its first datagram, but may contain other members' datagrams.
//   - When a member closes, the kernel moves the last socket to the vacated index.
//   - Packets can arrive before the program is attached.
//   - A kernel that rejects the program hashes addresses and ports instead.
//
// The reader therefore routes every datagram again after splitting, and forwards it if another
// member owns it. Without the BPF program, new connections stay on the socket where they arrived.
// Spreading them would require forwarding every later packet, only to distribute the 6 % of the work
// that a core does itself.
//
// # Decisions
//
// The measurements are from conn_bench_test.go on 2 EPYC vCPUs, with Linux 6.18 and quic-go v0.65.0,
// on 2026-11-29.
//
//   - The package does its own reads with GRO instead of using package net. Bulk throughput is
//     1,185 MB/s instead of 753 MB/s, with two thirds of the CPU.
//   - A call reads 4 messages. Reading 8 was no faster and needs 512 KiB. Without GRO, a call reads
//     8 messages of 16 KiB, as quic-go does.
//   - Sends use RawConn.Control, which takes no write lock, so connections on one socket do not wait
//     for each other. They encode the address in place, which is cheaper than a cache. Only a send
//     that finds the socket buffer full takes the lock and waits in the poller. EMSGSIZE and EIO are
//     returned unchanged, because quic-go handles them.
//   - Reads and single-packet sends use RawSyscall. An ordinary system call wakes the runtime's monitor
//     thread after every idle period, which costs a lone request one more context switch. Until a
//     timer, a larger send or another system call wakes that thread, it preempts no goroutine.
//   - The first member of a shared port enables SO_REUSEPORT only after binding. If it did so before,
//     a second broker run by the same user could join the port unnoticed.
//   - A member wakes another member's reader with an expired read deadline. This is the only way to
//     wake a goroutine in the poller without a second descriptor. It costs two calls each time an
//     inbox is drained, and nothing if no datagram is forwarded.
//
// Start reading at conn_linux.go, then read_linux.go and inbox_linux.go.
package udp
