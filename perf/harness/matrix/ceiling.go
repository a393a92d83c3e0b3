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
	"felix/perf/load"
)

// ceilings are what the machine does without a broker, with the server in a process of its own as brokers have it.
type ceilings [len(ceilingNames)]float64

// ceilingNames say what they are, and begin with the unit of the benchmark format.
var ceilingNames = [...]string{
	"L-records/s: a bare loop on QUIC that keeps and answers records of 256 B",
	"E-us: one such record and its answer, p50",
	"S-MB/s: the same loop with records of 64 KiB",
	"ET-us: a record of 256 B and its answer over TLS on TCP, p50",
	"T-MB/s: records of 64 KiB over TLS on TCP, one connection",
	"D-us: a write of 4 KiB with its sync, p50",
	"Z-MB/s: writes of 1 MiB with their syncs",
}

const (
	loopRecord  = 256
	bulkRecord  = 64 << 10
	echoRounds  = 2000
	ringRecords = 1024 // that the server keeps of a stream; larger ones than loopRecord it does not
	alpn        = "ceiling"
)

var quicConfig = &quic.Config{
	MaxIdleTimeout: time.Minute, InitialStreamReceiveWindow: 512 << 10, MaxStreamReceiveWindow: 16 << 20,
	InitialConnectionReceiveWindow: 1 << 20, MaxConnectionReceiveWindow: 64 << 20,
	InitialPacketSize: 1452, DisablePathMTUDiscovery: true,
}

// serveCeiling is the least a broker could do until ctx ends, on QUIC and, where others have their admin listener, over
// TLS on TCP: it reads records behind their length, keeps the last ones, and answers each with the 8 bytes that it
// begins with.
func serveCeiling(ctx context.Context, s serverFlags) error {
	certificate, err := s.certificate()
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
				return // it is closed
			}
			go answer(conn)
		}
	}()
	if err := s.ready(socket.LocalAddr().String(), overTCP.Addr().String()); err != nil {
		return err
	}
	for {
		conn, err := listener.Accept(ctx)
		if err != nil {
			return nil // ctx has ended
		}
		go func() {
			for {
				stream, err := conn.AcceptStream(ctx)
				if err != nil {
					return
				}
				go answer(stream)
			}
		}()
	}
}

// answer serves a stream. Its goroutine ends with the connection, or with the process.
func answer(s io.ReadWriteCloser) {
	ring := make([][]byte, ringRecords)
	buf := make([]byte, 4*bulkRecord)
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
			if size <= loopRecord {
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

// measureCeilings measures all of them, each for d.
func measureCeilings(ctx context.Context, d time.Duration) (c ceilings, err error) {
	p, err := load.StartProcess(ctx, serverProcess("serve-ceiling"))
	if err != nil {
		return c, err
	}
	defer func() { err = errors.Join(err, p.Stop()) }()
	loop, err1 := stream(ctx, p, client.QUIC, 8, 8, 64, loopRecord, d)
	single, err2 := echo(ctx, p, client.QUIC)
	bulk, err3 := stream(ctx, p, client.QUIC, 2, 1, 32, bulkRecord, d)
	singleTCP, err4 := echo(ctx, p, client.TCP)
	bulkTCP, err5 := stream(ctx, p, client.TCP, 1, 1, 32, bulkRecord, d)
	small, err6 := load.SyncTime(ctx, os.TempDir(), 4<<10, 500)
	large, err7 := load.SyncTime(ctx, os.TempDir(), 1<<20, 50)
	return ceilings{loop, single, bulk * bulkRecord / 1e6, singleTCP, bulkTCP * bulkRecord / 1e6,
		float64(small) / 1e3, (1 << 20) / 1e6 / large.Seconds()}, errors.Join(err1, err2, err3, err4, err5, err6, err7)
}

// An opener opens a stream of a connection. Over TCP there is one.
type opener func(context.Context) (io.ReadWriter, error)

// connect opens a connection with a socket of its own. The caller calls end.
func connect(ctx context.Context, p *load.Process, over client.Transport) (open opener, end func(), err error) {
	roots, err := roots(p.CAFile)
	if err != nil {
		return nil, nil, err
	}
	config := &tls.Config{RootCAs: roots, NextProtos: []string{alpn}}
	if over == client.TCP {
		conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", p.Admin)
		return func(context.Context) (io.ReadWriter, error) { return conn, nil }, func() { conn.Close() }, err
	}
	socket, err := udp.Listen(netip.MustParseAddrPort("127.0.0.1:0"), udp.Options{})
	if err != nil {
		return nil, nil, err
	}
	transport := &quic.Transport{Conn: socket}
	end = func() {
		transport.Close()
		socket.Close()
	}
	to := net.UDPAddrFromAddrPort(netip.MustParseAddrPort(p.Listen))
	conn, err := transport.Dial(ctx, to, config, quicConfig)
	if err != nil {
		end()
	}
	return func(ctx context.Context) (io.ReadWriter, error) { return conn.OpenStreamSync(ctx) }, end, err
}

// stream returns the answered records per second of streams that have as many records in flight each.
func stream(
	ctx context.Context, p *load.Process, over client.Transport, conns, streams, inFlight, size int, d time.Duration,
) (perSecond float64, err error) {
	var working sync.WaitGroup
	defer working.Wait() // once the connections are closed
	var answered atomic.Int64
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	for range conns {
		open, end, err := connect(ctx, p, over)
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
			working.Go(func() { send(ctx, s, window, size) })
			working.Go(func() {
				buf := make([]byte, 64<<10)
				for have := 0; ; {
					n, err := s.Read(buf)
					have += n
					for ; have >= 8; have -= 8 {
						<-window
						answered.Add(1)
					}
					if err != nil {
						return
					}
				}
			})
		}
	}
	time.Sleep(d / 4)
	from, begun := answered.Load(), time.Now()
	time.Sleep(d)
	perSecond = float64(answered.Load()-from) / time.Since(begun).Seconds()
	if perSecond == 0 {
		return 0, fmt.Errorf("nothing of %d bytes was answered within %v", size, d)
	}
	return perSecond, nil
}

// send keeps the window full: what fits goes out in one write.
func send(ctx context.Context, s io.Writer, window chan struct{}, size int) {
	record := append(binary.BigEndian.AppendUint32(nil, uint32(size)), make([]byte, size)...)
	var buf []byte
	for {
		select {
		case window <- struct{}{}:
		case <-ctx.Done():
			return
		}
		buf = append(buf[:0], record...)
		for room := true; room && len(buf) < 4*bulkRecord; {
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

// echo returns the median time of a record and its answer, one at a time, in microseconds.
func echo(ctx context.Context, p *load.Process, over client.Transport) (micros float64, err error) {
	open, end, err := connect(ctx, p, over)
	if err != nil {
		return 0, err
	}
	defer end()
	s, err := open(ctx)
	if err != nil {
		return 0, err
	}
	record := append(binary.BigEndian.AppendUint32(nil, loopRecord), make([]byte, loopRecord)...)
	var took []float64
	for range echoRounds {
		begun := time.Now()
		if _, err := s.Write(record); err != nil {
			return 0, err
		}
		if _, err := io.ReadFull(s, make([]byte, 8)); err != nil {
			return 0, err
		}
		took = append(took, float64(time.Since(begun))/1e3)
	}
	slices.Sort(took)
	return took[len(took)/2], nil
}
