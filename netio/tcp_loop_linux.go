package netio

import (
	"sync/atomic"

	"felix/core"
	"felix/core/pace"
	"felix/netio/sockets"
	"felix/netio/tcp"
)

// A loopSocket connects a TCP connection to the event loop of its core. From the first call of
// ReadOnLoop, that loop polls the socket instead of the Go runtime.
type loopSocket struct {
	transport *tcpTransport
	detached  atomic.Pointer[tcp.Detached] // nil until the first call of ReadOnLoop
	returned  chan struct{}                // receives a value when the loop stops reading; capacity 1

	// The loop owns these fields.
	watch  socketWatch
	reader LoopReader // nil while the stream's goroutine reads
}

// A socketWatch is a *core.Watch or an *inMemoryWatch.
type socketWatch interface {
	CallAgain()
	Close()
}

// ReadOnLoop implements LoopReadable.
func (s tcpStream) ReadOnLoop(reader LoopReader) bool {
	ls := &s.loopSocket
	if !ls.detach(s.tcpTransport) {
		return false
	}
	socket := ls.detached.Load()
	select {
	case <-socket.Interrupt(): // discard a value from an earlier interruption
	default:
	}
	if socket.IsInterrupted() {
		return false
	}
	s.SetAwaitingInput(true)
	defer s.SetAwaitingInput(false)
	if s.loop.RunOffCore(core.Func(func(l *core.Loop) { ls.startReading(l, reader) })) != nil {
		return false
	}
	select {
	case <-ls.returned:
	case <-socket.Interrupt():
		// The loop outlives its connections, so the task runs.
		_ = s.loop.PostOffCore(core.Func(func(*core.Loop) { ls.stopReading() }))
		<-ls.returned
	}
	return true
}

// TryRead implements LoopReadable.
func (s tcpStream) TryRead(b []byte) (int, error) {
	n, err := s.Conn.TryRead(b)
	s.countTraffic(n)
	return n, err
}

// detach moves the socket to the loop's poller, unless it is already there. It reports whether the loop
// now polls the socket.
func (ls *loopSocket) detach(t *tcpTransport) bool {
	if ls.detached.Load() != nil {
		return true
	}
	canWatch := t.loop.CanWatch() || t.server.config.network().InMemory()
	if !canWatch || t.server.tcpConns.Load() < int64(t.server.config.MinConnsForLoopReads) {
		return false
	}
	socket := t.Detach()
	if socket == nil {
		return false
	}
	ls.transport = t
	ls.returned = make(chan struct{}, 1)
	ls.detached.Store(socket)
	if t.loop.PostOffCore(core.Func(ls.register)) != nil {
		t.Conn.Close() // nothing would wake its reads and writes
	}
	return true
}

// register adds the socket to the loop's poller, or closes the connection if that fails.
func (ls *loopSocket) register(l *core.Loop) {
	socket := ls.detached.Load()
	if conn := socket.InMemory(); conn != nil {
		ls.watch = watchInMemory(l, conn, ls)
		return
	}
	var watch *core.Watch
	var err error
	// Control fails only if the connection is already closed.
	_ = socket.Control(func(fd uintptr) { watch, err = l.Watch(int(fd), ls) })
	if watch != nil {
		ls.watch = watch
	}
	if err != nil {
		t := ls.transport
		t.server.peerLog.Warn(LogRejected, t.RemoteAddr(), "cannot poll the connection: %v", err)
		t.Conn.Close()
	}
}

func (ls *loopSocket) startReading(l *core.Loop, reader LoopReader) {
	ls.reader = reader
	if ls.watch == nil { // the connection was closed before it could be registered
		ls.stopReading()
		return
	}
	ls.OnReady(l, 0) // TLS may hold data that the kernel no longer reports
}

func (ls *loopSocket) stopReading() {
	if ls.reader != nil {
		ls.reader = nil
		ls.returned <- struct{}{}
	}
}

// OnReady implements core.Watcher.
func (ls *loopSocket) OnReady(l *core.Loop, events core.Events) {
	ls.detached.Load().Notify(events&core.Readable != 0, events&core.Writable != 0, events&core.HungUp != 0)
	if ls.reader == nil || events == core.Writable {
		return
	}
	switch ls.reader.ReadOnce(l) {
	case AwaitData:
		if ls.transport.StoppedEarly() {
			ls.watch.CallAgain()
		}
	case ReadAgain:
		ls.watch.CallAgain()
	case ReturnToGoroutine:
		ls.stopReading()
	}
}

// release removes the socket from the loop. The connection must be closed.
func (ls *loopSocket) release() {
	if ls.detached.Load() == nil {
		return
	}
	_ = ls.transport.loop.PostOffCore(core.Func(func(*core.Loop) {
		if ls.watch != nil {
			ls.watch.Close()
		}
	}))
}

// An inMemoryWatch takes the place of epoll for a connection of an in-memory network, so that tests on
// such a network also cover reads on the loop.
type inMemoryWatch struct {
	again  chan struct{} // capacity 1
	closed chan struct{}
}

// watchInMemory starts a goroutine that reports the input of conn to watcher, on the loop. The goroutine
// ends when the watch is closed. watcher may be called once more after that.
func watchInMemory(l *core.Loop, conn sockets.InMemoryTCPConn, watcher core.Watcher) *inMemoryWatch {
	w := &inMemoryWatch{again: make(chan struct{}, 1), closed: make(chan struct{})}
	go func() {
		for {
			var events core.Events
			select {
			case <-w.closed:
				return
			case <-w.again:
			case <-conn.InputEvents():
				events = core.Readable
			}
			if conn.PeerHasClosed() {
				events |= core.HungUp
			}
			// The loop outlives its connections, so an error means that the watch is closed.
			_ = l.RunOffCore(core.Func(func(l *core.Loop) { watcher.OnReady(l, events) }))
		}
	}()
	return w
}

func (w *inMemoryWatch) CallAgain() { pace.Wake(w.again) }

func (w *inMemoryWatch) Close() { close(w.closed) }
