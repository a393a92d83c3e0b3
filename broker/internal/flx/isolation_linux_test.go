package flx

import (
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"

	"felix/core"
	"felix/fanout"
	"felix/netio/wire"
	"felix/wal"
	"felix/wal/record"
)

// The tests in this file check that a stalled peer or disk does not block the other connections of a
// core. reader_loop_linux_test.go has the tests for stalls and floods within TLS.

// runPinnedAndUnpinned runs test against a server with one core, TCP clients and the in-memory stream
// "memory", in both configurations that package broker uses.
func runPinnedAndUnpinned(t *testing.T, o fixtureOptions, test func(*testing.T, *fixture)) {
	for name, pinned := range map[string]bool{"pinned": true, "unpinned": false} {
		t.Run(name, func(t *testing.T) {
			o.cores = 1
			o.pinned = pinned
			o.noLoopReads = !pinned
			o.change = func(c *testConfig) { // these limits are also the sizes of the socket buffers
				c.Limits.InitialConnectionWindow = 64 << 10
				c.Limits.MaxConnectionWindow = 64 << 10
			}
			f := startServer(t, o)
			f.tcp = true
			f.createStream("memory", 1, fanout.DropNew)
			test(t, f)
		})
	}
}

// mustPublish publishes one record and waits for its ack.
func (k *testStream) mustPublish(stream, payload string) {
	k.t.Helper()
	k.publish(batch(1, stream, "", payload))
	k.mustReadAck(1)
}

func (k *testStream) mustReadAck(requestID uint64) {
	k.t.Helper()
	if ack := k.readAck(); ack.Failed || ack.RequestID != requestID {
		k.t.Fatalf("got %+v, want the ack of request %d", ack, requestID)
	}
}

// lendToLoop publishes to stream until the loop reads k, if the loop reads sockets at all.
func (f *fixture) lendToLoop(k *testStream, stream string) {
	f.t.Helper()
	before := f.countStreamsReadByLoop()
	waitFor(f.t, "the loop to read the stream", func() bool {
		k.mustPublish(stream, "first")
		return !f.group.Loop(0).CanWatch() || f.countStreamsReadByLoop() > before
	})
}

// checkCoreServesOthers checks that new connections can subscribe, publish and receive in memory.
func (f *fixture) checkCoreServesOthers() {
	f.t.Helper()
	f.createStream("others", 1, fanout.DropNew)
	subscriber := f.connect().subscribe(subscribeTo("others", 0, record.Start{}))
	publisher := f.connect().openAuthenticated()
	for offset := range record.Offset(20) {
		publisher.mustPublish("others", "x")
		if got := subscriber.next(); got.BaseOffset != offset {
			f.t.Fatalf("got the event at offset %d, want %d", got.BaseOffset, offset)
		}
	}
}

// watchSendBuffer finds the server's socket of the only TCP connection. It returns a function that
// reports whether the send buffer of that socket is full.
func (f *fixture) watchSendBuffer() (isFull func() bool) {
	f.t.Helper()
	for fd := range 1 << 16 {
		local, _ := unix.Getsockname(fd)
		address, ok := local.(*unix.SockaddrInet4)
		if !ok || address.Port != int(f.listener.Addr().Port()) || !net.IP(address.Addr[:]).IsLoopback() {
			continue
		}
		if _, err := unix.Getpeername(fd); err != nil {
			continue // a listener
		}
		return func() bool {
			ready, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLOUT}}, 0)
			return ready == 0 && err == nil
		}
	}
	f.t.Fatal("the server has no TCP connection")
	return nil
}

func TestPublisherThatDoesNotReadDoesNotBlockTheCore(t *testing.T) {
	runPinnedAndUnpinned(t, fixtureOptions{noOwnerCheck: true}, func(t *testing.T, f *fixture) {
		stalled := f.connect().openAuthenticated()
		f.lendToLoop(stalled, "memory")
		isFull := f.watchSendBuffer()
		serverStream := f.server.authenticatedStreams()[0]

		var stop atomic.Bool
		var lastID uint64
		const finalID = 1 << 40
		var sender sync.WaitGroup
		sender.Go(func() {
			for !stop.Load() {
				var frames []byte
				for range 1000 {
					lastID++
					frames = wire.AppendPublish(frames, batch(lastID, "memory", "", "x"))
				}
				if _, err := stalled.s.Write(frames); err != nil {
					return // the reader below fails too
				}
			}
			stalled.s.Write(wire.AppendPublish(nil, batch(finalID, "memory", "", "x")))
		})
		waitFor(t, "the acks to fill the socket and the window", func() (isBlocked bool) {
			f.onLoop(0, func(*core.Loop) {
				// A reader that has filled the window waits until half of it is free, so it may never be full again.
				inFlight := serverStream.outbox.ackedPublishWindow.InFlight()
				isReaderHeld := inFlight > f.server.service.Limits().PublishWindow/2
				isBlocked = serverStream.writer.writeBlocked && isReaderHeld
			})
			return isBlocked && isFull()
		})
		stop.Store(true)

		f.checkCoreServesOthers()

		var acked uint64
		for ack := stalled.readAck(); ack.RequestID != finalID; ack = stalled.readAck() {
			acked++
			if ack.Failed || ack.RequestID != acked {
				t.Fatalf("got %+v, want the ack of request %d", ack, acked)
			}
		}
		sender.Wait()
		if acked != lastID {
			t.Errorf("got %d acks for %d publishes", acked, lastID)
		}
	})
}

func TestSubscriberThatDoesNotReadDoesNotBlockTheCore(t *testing.T) {
	runPinnedAndUnpinned(t, fixtureOptions{}, func(t *testing.T, f *fixture) {
		stalled := f.connect().subscribe(subscribeTo("memory", 0, record.Start{}))
		isFull := f.watchSendBuffer()
		publisher := f.connect().openAuthenticated()
		const records = 32 // 1 MiB, which is four times the socket buffers
		for range records {
			publisher.mustPublish("memory", strings.Repeat("x", 32<<10))
		}
		waitFor(t, "the events to fill the socket", isFull)

		f.checkCoreServesOthers()

		for next := record.Offset(0); next < records; {
			got := stalled.next()
			if got.BaseOffset != next {
				t.Fatalf("got the event at offset %d, want %d", got.BaseOffset, next)
			}
			next += record.Offset(got.Count)
		}
	})
}

// A diskStall blocks one step of a stallingDisk.
type diskStall struct {
	step             string // "write" or "sync"
	reached, resumed chan struct{}
}

// A stallingDisk blocks the next write or sync once a stall is set.
type stallingDisk struct {
	wal.Backend
	stall *atomic.Pointer[diskStall]
}

func (d stallingDisk) await(step string) {
	if s := d.stall.Load(); s != nil && s.step == step && d.stall.CompareAndSwap(s, nil) {
		close(s.reached)
		<-s.resumed
	}
}

func (d stallingDisk) Write(file wal.File, bufs [][]byte, off int64, sync bool) error {
	d.await("write")
	if err := d.Backend.Write(file, bufs, off, false); err != nil || !sync {
		return err
	}
	return d.Sync(file)
}

func (d stallingDisk) Sync(file wal.File) error {
	d.await("sync")
	return d.Backend.Sync(file)
}

func TestStalledDiskDoesNotBlockTheCore(t *testing.T) {
	for _, step := range []string{"write", "sync"} {
		t.Run(step, func(t *testing.T) {
			var next atomic.Pointer[diskStall]
			options := fixtureOptions{log: true, disk: func(b wal.Backend) wal.Backend { return stallingDisk{b, &next} }}
			runPinnedAndUnpinned(t, options, func(t *testing.T, f *fixture) {
				f.createDurable("durable", 1)
				f.createCache()
				stalled := f.connect().openAuthenticated()
				f.lendToLoop(stalled, "durable")
				serverStream := f.server.authenticatedStreams()[0]
				cache := f.connect().openAuthenticated()
				cache.send(&wire.CachePut{CacheKey: cacheKey("k"), Value: []byte("a")})
				cache.readMessage()

				stall := &diskStall{step: step, reached: make(chan struct{}), resumed: make(chan struct{})}
				resume := sync.OnceFunc(func() { close(stall.resumed) })
				defer resume()
				next.Store(stall)
				stalled.publish(batch(2, "durable", "", "x"))
				<-stall.reached

				f.checkCoreServesOthers()
				cache.send(&wire.CacheGet{CacheKey: cacheKey("k")})
				if got := messageJSON(cache.readMessage()); !strings.Contains(got, `"value":"YQ=="`) {
					t.Errorf("a cache read returned %s", got)
				}
				f.onLoop(0, func(*core.Loop) {
					if serverStream.writer.oldestPublish == nil {
						t.Error("the publish was acknowledged while the disk was stalled")
					}
				})

				resume()
				stalled.mustReadAck(2)
			})
		})
	}
}
