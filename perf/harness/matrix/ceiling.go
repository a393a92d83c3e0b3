package main

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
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

// machineLimits holds the best throughput and latency that the machine's network stack and disk
// reach without a broker. It is indexed like machineLimitNames. The network measurements use a
// minimal server in a separate process.
type machineLimits [len(machineLimitNames)]float64

// machineLimitNames describes each element of machineLimits.
var machineLimitNames = [...]string{
	"records/s over QUIC, 256 B each, retained and acknowledged",
	"us for a record of 256 B and its ack over QUIC",
	"MB/s over QUIC, in records of 64 KiB",
	"us for a record of 256 B and its ack over TLS on TCP",
	"MB/s over one TLS connection on TCP, in records of 64 KiB",
	"us to write and sync 4 KiB",
	"MB/s to disk, with a sync after each MiB",
}

// printMachineLimits runs the limits scenario. It prints the median of each limit.
func printMachineLimits(sc *scenario.Run) {
	var values [len(machineLimitNames)][]float64
	for range opts.runs {
		limits, err := measureMachineLimits(sc.Context(), opts.runDuration)
		sc.Must(err)
		for i, value := range limits {
			values[i] = append(values[i], value)
		}
	}
	for i, name := range machineLimitNames {
		fmt.Printf("%8s %s\n", formatNumber(scenario.Median(values[i])), name)
	}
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

// measureMachineLimits measures the throughput and latency of QUIC, TCP and the disk without a
// broker. Each network throughput is measured for the duration d.
func measureMachineLimits(ctx context.Context, d time.Duration) (c machineLimits, err error) {
	p, err := load.StartProcess(ctx, serverProcessConfig("serve-ceiling"))
	if err != nil {
		return c, err
	}
	defer func() { err = errors.Join(err, p.Stop()) }()
	loop, err1 := measureThroughput(ctx, p, client.QUIC, 8, 8, 64, smallRecordBytes, d)
	single, err2 := measureRoundTrip(ctx, p, client.QUIC)
	bulk, err3 := measureThroughput(ctx, p, client.QUIC, 2, 1, 32, largeRecordBytes, d)
	singleTCP, err4 := measureRoundTrip(ctx, p, client.TCP)
	bulkTCP, err5 := measureThroughput(ctx, p, client.TCP, 1, 1, 32, largeRecordBytes, d)
	small, err6 := load.MeasureSyncLatency(ctx, os.TempDir(), 4<<10, 500)
	large, err7 := load.MeasureSyncLatency(ctx, os.TempDir(), 1<<20, 50)
	return machineLimits{loop, single, bulk * largeRecordBytes / 1e6, singleTCP, bulkTCP * largeRecordBytes / 1e6,
		float64(small) / 1e3, (1 << 20) / 1e6 / large.Seconds()}, errors.Join(err1, err2, err3, err4, err5, err6, err7)
}

// An openStreamFunc opens a stream on a connection. Over TCP it returns the connection itself.
type openStreamFunc func(context.Context) (io.ReadWriter, error)

// dialMinimalBroker connects to the server of serveMinimalBroker from a new socket. The caller must
// call closeConn to close the connection.
func dialMinimalBroker(
	ctx context.Context, p *load.Process, transportKind client.Transport,
) (open openStreamFunc, closeConn func(), err error) {
	roots, err := loadCertPool(p.CAFile)
	if err != nil {
		return nil, nil, err
	}
	config := &tls.Config{RootCAs: roots, NextProtos: []string{alpn}}
	if transportKind == client.TCP {
		conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", p.Admin)
		return func(context.Context) (io.ReadWriter, error) { return conn, nil }, func() { conn.Close() }, err
	}
	socket, err := udp.Listen(netip.MustParseAddrPort("127.0.0.1:0"), udp.Options{})
	if err != nil {
		return nil, nil, err
	}
	transport := &quic.Transport{Conn: socket}
	closeConn = func() {
		transport.Close()
		socket.Close()
	}
	to := net.UDPAddrFromAddrPort(netip.MustParseAddrPort(p.Listen))
	conn, err := transport.Dial(ctx, to, config, quicConfig)
	if err != nil {
		closeConn()
	}
	return func(ctx context.Context) (io.ReadWriter, error) { return conn.OpenStreamSync(ctx) }, closeConn, err
}

// measureThroughput returns the acknowledged records per second of conns connections, each with the
// given number of streams and inFlight records of size bytes per stream.
func measureThroughput(
	ctx context.Context, p *load.Process, transportKind client.Transport, conns, streams, inFlight, size int, d time.Duration,
) (perSecond float64, err error) {
	var working sync.WaitGroup
	defer working.Wait() // runs after the connections are closed
	var acknowledged atomic.Int64
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	for range conns {
		open, end, err := dialMinimalBroker(ctx, p, transportKind)
		if err != nil {
			return 0, err
		}
		defer end()
		for range streams {
			s, err := open(ctx)
			if err != nil {
				return 0, err
			}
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
	time.Sleep(d / 4)
	from, begun := acknowledged.Load(), time.Now()
	time.Sleep(d)
	perSecond = float64(acknowledged.Load()-from) / time.Since(begun).Seconds()
	if perSecond == 0 {
		return 0, fmt.Errorf("no record of %d bytes was acknowledged within %v", size, d)
	}
	return perSecond, nil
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
func measureRoundTrip(ctx context.Context, p *load.Process, transportKind client.Transport) (micros float64, err error) {
	open, end, err := dialMinimalBroker(ctx, p, transportKind)
	if err != nil {
		return 0, err
	}
	defer end()
	s, err := open(ctx)
	if err != nil {
		return 0, err
	}
	record := append(binary.BigEndian.AppendUint32(nil, smallRecordBytes), make([]byte, smallRecordBytes)...)
	var took []float64
	for range roundTripSamples {
		begun := time.Now()
		if _, err := s.Write(record); err != nil {
			return 0, err
		}
		if _, err := io.ReadFull(s, make([]byte, 8)); err != nil {
			return 0, err
		}
		took = append(took, float64(time.Since(begun))/1e3)
	}
	return scenario.Median(took), nil
}
