package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"io"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"

	"felix/client"
	"felix/netio/udp"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// measureMachineLimits reports the best throughput and latency that the machine's network stack and disk reach
// without a broker. The network measurements use a minimal server in a separate process.
func measureMachineLimits(r run) {
	p := r.StartNode(childConfig("serve-limits")).Process()
	measure := func(subject, unit string, f func() float64) {
		r.report(subject, "%s %s", formatNumber(scenario.Median(scenario.Interleave(r.runs, f)[0])), unit)
	}
	bulk := func(transport client.Transport, conns int) float64 {
		return measureThroughput(r, p, transport, conns, 1, 32, largeRecordBytes) * largeRecordBytes / 1e6
	}
	syncSeconds := func(bytes, count int) float64 {
		return must(load.MeasureSyncLatency(r.Context(), os.TempDir(), bytes, count)).Seconds()
	}
	measure("QUIC, records of 256 B, retained and acknowledged", "records/s",
		func() float64 { return measureThroughput(r, p, client.QUIC, 8, 8, 64, smallRecordBytes) })
	measure("QUIC, a record of 256 B and its ack", "µs", func() float64 { return measureRoundTrip(r, p, client.QUIC) })
	measure("QUIC, records of 64 KiB", "MB/s", func() float64 { return bulk(client.QUIC, 2) })
	measure("TLS on TCP, a record of 256 B and its ack", "µs",
		func() float64 { return measureRoundTrip(r, p, client.TCP) })
	measure("TLS on TCP, one connection, records of 64 KiB", "MB/s", func() float64 { return bulk(client.TCP, 1) })
	measure("disk, write and sync 4 KiB", "µs", func() float64 { return syncSeconds(4<<10, 500) * 1e6 })
	measure("disk, a sync after each MiB", "MB/s", func() float64 { return (1 << 20) / 1e6 / syncSeconds(1<<20, 50) })
}

const (
	smallRecordBytes         = 256
	largeRecordBytes         = 64 << 10
	roundTripSamples         = 2000
	retainedRecordsPerStream = 1024 // larger records than smallRecordBytes are not retained
	alpn                     = "ceiling"
)

var quicConfig = &quic.Config{
	MaxIdleTimeout: time.Minute, InitialStreamReceiveWindow: 512 << 10, MaxStreamReceiveWindow: 16 << 20,
	InitialConnectionReceiveWindow: 1 << 20, MaxConnectionReceiveWindow: 64 << 20,
	InitialPacketSize: 1452, DisablePathMTUDiscovery: true,
}

// serveMinimalBroker runs a minimal broker until ctx is cancelled. It reads length-prefixed records,
// retains the latest ones, and acknowledges each with the record's first 8 bytes. It serves QUIC on
// the client address and TLS over TCP on the admin address.
func serveMinimalBroker(ctx context.Context, s serverFlags) error {
	certificate, err := s.writeTestCertificate()
	if err != nil {
		return err
	}
	socket, err := udp.Listen(netip.MustParseAddrPort("127.0.0.1:0"), udp.Options{})
	if err != nil {
		return err
	}
	defer socket.Close()
	transport := &quic.Transport{Conn: socket}
	defer transport.Close()
	config := &tls.Config{Certificates: []tls.Certificate{certificate}, NextProtos: []string{alpn}}
	listener, err := transport.Listen(config, quicConfig)
	if err != nil {
		return err
	}
	overTCP, err := tls.Listen("tcp", "127.0.0.1:0", config)
	if err != nil {
		return err
	}
	defer overTCP.Close()
	go func() {
		for {
			conn, err := overTCP.Accept()
			if err != nil {
				return // the listener is closed
			}
			go serveStream(conn)
		}
	}()
	if err := s.writeReadyFile(socket.LocalAddr().String(), overTCP.Addr().String()); err != nil {
		return err
	}
	for {
		conn, err := listener.Accept(ctx)
		if err != nil {
			return nil // ctx is cancelled
		}
		go func() {
			for {
				stream, err := conn.AcceptStream(ctx)
				if err != nil {
					return
				}
				go serveStream(stream)
			}
		}()
	}
}

// serveStream serves one stream until its connection closes.
func serveStream(s io.ReadWriteCloser) {
	ring := make([][]byte, retainedRecordsPerStream)
	buf := make([]byte, 4*largeRecordBytes)
	var acks []byte
	for have, next := 0, 0; ; {
		n, err := s.Read(buf[have:])
		have += n
		at := 0
		acks = acks[:0]
		for have-at >= 4 {
			size := int(binary.BigEndian.Uint32(buf[at:]))
			if have-at < 4+size {
				break
			}
			record := buf[at+4 : at+4+size]
			if size <= smallRecordBytes {
				ring[next%len(ring)] = slices.Clone(record)
				next++
			}
			acks = append(acks, record[:8]...)
			at += 4 + size
		}
		if at > 0 {
			have = copy(buf, buf[at:have])
		}
		if _, failed := s.Write(acks); failed != nil || err != nil {
			s.Close()
			return
		}
	}
}

// dialMinimalBroker connects to the server of serveMinimalBroker from a new socket. open opens a stream on
// the connection; over TCP it returns the connection itself. The caller must call closeConn.
func dialMinimalBroker(r run, p *load.Process, over client.Transport) (open func() io.ReadWriter, closeConn func()) {
	config := &tls.Config{RootCAs: x509.NewCertPool(), NextProtos: []string{alpn}}
	config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(p.CAFile)))
	if over == client.TCP {
		conn := must((&tls.Dialer{Config: config}).DialContext(r.Context(), "tcp", p.Admin))
		return func() io.ReadWriter { return conn }, func() { conn.Close() }
	}
	socket := must(udp.Listen(netip.MustParseAddrPort("127.0.0.1:0"), udp.Options{}))
	transport := &quic.Transport{Conn: socket}
	to := net.UDPAddrFromAddrPort(netip.MustParseAddrPort(p.Listen))
	conn := must(transport.Dial(r.Context(), to, config, quicConfig))
	return func() io.ReadWriter { return must(conn.OpenStreamSync(r.Context())) }, func() {
		transport.Close()
		socket.Close()
	}
}

// measureThroughput returns the acknowledged records per second of conns connections, each with the
// given number of streams and inFlight records of size bytes per stream.
func measureThroughput(r run, p *load.Process, over client.Transport, conns, streams, inFlight, size int) float64 {
	var working sync.WaitGroup
	defer working.Wait() // runs after the connections are closed
	var acknowledged atomic.Int64
	ctx, stop := context.WithCancel(r.Context())
	defer stop()
	for range conns {
		openStream, closeConn := dialMinimalBroker(r, p, over)
		defer closeConn()
		for range streams {
			s := openStream()
			window := make(chan struct{}, inFlight)
			working.Go(func() { sendRecords(ctx, s, window, size) })
			working.Go(func() {
				buf := make([]byte, 64<<10)
				for have := 0; ; {
					n, err := s.Read(buf)
					have += n
					for ; have >= 8; have -= 8 {
						<-window
						acknowledged.Add(1)
					}
					if err != nil {
						return
					}
				}
			})
		}
	}
	r.Sleep(r.duration / 4)
	from, begun := acknowledged.Load(), time.Now()
	r.Sleep(r.duration)
	perSecond := float64(acknowledged.Load()-from) / time.Since(begun).Seconds()
	if perSecond == 0 {
		r.Fatalf("no record of %d bytes was acknowledged within %v", size, r.duration)
	}
	return perSecond
}

// sendRecords writes records of the given size to s until ctx is cancelled or a write fails. The
// capacity of the window channel limits the records in flight. Records are combined into one write
// where possible.
func sendRecords(ctx context.Context, s io.Writer, window chan struct{}, size int) {
	record := append(binary.BigEndian.AppendUint32(nil, uint32(size)), make([]byte, size)...)
	var buf []byte
	for {
		select {
		case window <- struct{}{}:
		case <-ctx.Done():
			return
		}
		buf = append(buf[:0], record...)
		for room := true; room && len(buf) < 4*largeRecordBytes; {
			select {
			case window <- struct{}{}:
				buf = append(buf, record...)
			default:
				room = false
			}
		}
		if _, err := s.Write(buf); err != nil {
			return
		}
	}
}

// measureRoundTrip returns the median round-trip time of a single record, in microseconds.
func measureRoundTrip(r run, p *load.Process, over client.Transport) float64 {
	openStream, closeConn := dialMinimalBroker(r, p, over)
	defer closeConn()
	s := openStream()
	record := append(binary.BigEndian.AppendUint32(nil, smallRecordBytes), make([]byte, smallRecordBytes)...)
	var took []float64
	for range roundTripSamples {
		begun := time.Now()
		must(s.Write(record))
		must(io.ReadFull(s, make([]byte, 8)))
		took = append(took, microsSince(begun))
	}
	return scenario.Median(took)
}
