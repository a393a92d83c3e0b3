package loopread

import (
	"fmt"
	"sync/atomic"

	"felix/core"
	"felix/core/pace"
	"felix/netio/sockets"
	"felix/netio/tcp"
)

// A Socket connects a TCP connection to an event loop. The zero value is ready for use.
type Socket struct {
	conn     *tcp.Conn
	loop     *core.Loop
	detached atomic.Pointer[tcp.Detached] // nil until the first call of Lend
	returned chan struct{}                // receives a value when the loop stops reading; capacity 1
	watchErr atomic.Pointer[error]

	// The loop owns these fields.
	watch  socketWatch
	reader Reader // nil while the connection's goroutine reads
}

// A socketWatch is a *core.Watch or an *inMemoryWatch.
type socketWatch interface {
	CallAgain()
	Close()
}

// IsPolledByLoop reports whether an earlier Lend has moved the socket to a loop.
func (ls *Socket) IsPolledByLoop() bool { return ls.detached.Load() != nil }

// Lend makes a loop read conn with reader. It blocks until reader returns ReturnToGoroutine, the read deadline passes,
// reading is cancelled or the connection is closed. It returns false at once if the loop cannot read at present. Only
// the connection's reader may call it. Later calls use the loop of the first successful call; see tcp.Conn.Detach for
// its lasting effects.
func (ls *Socket) Lend(conn *tcp.Conn, loop *core.Loop, reader Reader) bool {
	if !ls.detach(conn, loop) {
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
	conn.SetAwaitingInput(true)
	defer conn.SetAwaitingInput(false)
	if ls.loop.RunOffCore(core.Func(func(l *core.Loop) { ls.startReading(l, reader) })) != nil {
		return false
	}
	select {
	case <-ls.returned:
	case <-socket.Interrupt():
		// The loop outlives its connections, so the task runs.
		_ = ls.loop.PostOffCore(core.Func(func(*core.Loop) { ls.stopReading() }))
		<-ls.returned
	}
	return true
}

// Resume makes the loop call the Reader in its next pass, if the connection is still lent. It must be called on that
// loop.
func (ls *Socket) Resume() {
	if ls.reader != nil {
		ls.watch.CallAgain()
	}
}

// detach moves the socket to the loop's poller, unless it is already there. It reports whether the loop
// now polls the socket.
func (ls *Socket) detach(conn *tcp.Conn, loop *core.Loop) bool {
	if ls.detached.Load() != nil {
		return true
	}
	if !loop.CanWatch() && !conn.IsInMemory() {
		return false
	}
	socket := conn.Detach()
	if socket == nil {
		return false
	}
	ls.conn, ls.loop = conn, loop
	ls.returned = make(chan struct{}, 1)
	ls.detached.Store(socket)
	if loop.PostOffCore(core.Func(ls.register)) != nil {
		conn.Close() // nothing would wake its reads and writes
	}
	return true
}

// register adds the socket to the loop's poller, or closes the connection if that fails.
func (ls *Socket) register(l *core.Loop) {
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
		ls.watchErr.Store(&err)
		ls.conn.Close()
	}
}

func (ls *Socket) startReading(l *core.Loop, reader Reader) {
	ls.reader = reader
	if ls.watch == nil { // the connection was closed before it could be registered
		ls.stopReading()
		return
	}
	ls.OnReady(l, 0) // TLS may hold data that the kernel no longer reports
}

func (ls *Socket) stopReading() {
	if ls.reader != nil {
		ls.reader = nil
		ls.returned <- struct{}{}
	}
}

// OnReady implements core.Watcher.
func (ls *Socket) OnReady(l *core.Loop, events core.Events) {
	ls.detached.Load().Notify(events&core.Readable != 0, events&core.Writable != 0, events&core.HungUp != 0)
	if ls.reader == nil || events == core.Writable {
		return
	}
	switch ls.reader.ReadOnce(l) {
	case AwaitData:
		if ls.conn.StoppedEarly() {
			ls.watch.CallAgain()
		}
	case ReadAgain:
		ls.watch.CallAgain()
	case ReturnToGoroutine:
		ls.stopReading()
	}
}

// Release removes the socket from the loop. The connection must be closed. It returns an error if the loop has closed
// the connection because it could not poll it.
func (ls *Socket) Release() error {
	if !ls.IsPolledByLoop() {
		return nil
	}
	if err := ls.watchErr.Load(); err != nil {
		return fmt.Errorf("cannot poll the connection: %w", *err)
	}
	_ = ls.loop.PostOffCore(core.Func(func(*core.Loop) {
		if ls.watch != nil {
			ls.watch.Close()
		}
	}))
	return nil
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
