// Package memnet is an in-memory network for tests. Brokers and clients that use it can run in a
// testing/synctest bubble, where a timeout takes no real time and does not depend on the machine's load.
//
// [Test] runs a test in a bubble with a new network. Fixtures call [For] or [Context] to get the network
// of their test, which is the operating system's network outside of Test. The same fixture thus serves
// both kinds of test.
//
// # Model
//
// A [Network] behaves like the loopback interface of one Linux machine on which every IP address is
// local. The only host name is localhost.
//
// A TCP connection has a buffer in each direction. Its capacity is the writer's send buffer plus the
// reader's receive buffer, and a write blocks while it is full. Data arrives without delay. Deadlines and
// CloseWrite work as in package net. Close sends a reset if data is unread or SetLinger(0) was called,
// and so does a closed connection that receives data. A reset discards the data in the send buffer.
//
// A datagram arrives after [DatagramDelay], in order. A connected UDP socket reports ECONNREFUSED after it
// has sent to a closed port. The sockets of a shared port receive datagrams by QUIC connection ID, as in
// package udp.
//
// The network loses nothing by itself, and it has no TCP keep-alives. A test injects faults with a proxy
// or a link.
//
// # Links
//
// [NewLink] gives the traffic of some server addresses a [Shape]: a delay, a rate, a black hole, and for
// datagrams an MTU and loss. It also counts their bytes. A UDP port is a server if it receives first.
//
//	link := memnet.NewLink(t, memnet.Shape{Delay: 15 * time.Millisecond}, "127.0.0.2")
//	link.Set(memnet.Shape{BlackHole: true})
//
// On a link, a TCP dial takes one round trip, and a write returns when its data is in the send buffer. The
// end of the stream and a reset cross the link like data. TCP has no slow start, and its acknowledgments
// take no time. A link queues datagrams for at most 200 ms and drops the rest.
//
// Outside of loopback, a datagram has up to a microsecond of jitter, because udp.WatchBlackHole needs
// round-trip times that vary as on a real network.
//
// A test that sends much QUIC data over a link must limit MaxPacketBytes to 1,280, or use an address outside of
// loopback. With larger initial packets, the pacer of quic-go v0.65.0 spins until time has passed.
//
// # Virtual time
//
// The clock of a bubble advances only when all of its goroutines wait for a channel, a timer, a sync.Cond
// or a sync.WaitGroup. Computation and disk I/O therefore take no time. A test hangs if a goroutine spins
// until a time has passed, waits for a real socket, or waits for a sync.Mutex whose holder needs time to
// pass. Use sockets.Mutex for a lock that is held during a blocking read or write.
//
// A channel or timer must not leave the bubble that created it, so an object that contains one must not
// enter a package-level pool. The zstd decoders of package kafkabatch are such objects.
//
// # Threading
//
// All methods are safe for concurrent use. A Network and its sockets must be used in only one bubble, or
// outside of all bubbles.
//
// # Limits
//
//   - A send or receive buffer of TCP holds 256 KiB unless the socket sets another size.
//   - A listener holds 4,096 connections that it has not accepted. Further dials block.
//   - A UDP socket holds 7 MiB of datagrams unless it sets another size. Further datagrams are dropped.
//
// # Decisions
//
//   - quic-go's package simnet has no TCP, no port allocation and no errors for closed ports, which the
//     client needs to notice a stopped broker. This package therefore has its own datagram sockets.
//   - Datagrams have a delay because quic-go ignores a round-trip time of zero. It would keep its initial
//     estimate of 100 ms and pace its packets accordingly.
package memnet
