// Package loopread lets an event loop read a TCP connection in place of the connection's goroutine. The loop then
// decrypts, handles and responds to a request without a hand-off. Native clients, Kafka clients and peers all use it.
//
// # Threading
//
// The goroutine and the loop share the state of the protocol's reader, and use it in turns. The goroutine lends the
// connection with [Socket.Lend], and blocks there. The loop calls the [Reader] whenever data may have arrived. Before
// any step that could block or take long, the Reader returns the connection, and the goroutine continues at that step.
//
// # Invariants
//
//  1. Tasks that the goroutine has posted to the loop run before the first call of the Reader.
//  2. The loop does not call the Reader after Lend has returned. Tasks that the Reader has started may still run.
//  3. From the first Lend on, the loop polls the socket instead of the Go runtime, so it must outlive the connection.
//
// Only Linux supports this. Elsewhere, Lend returns false.
package loopread

import "felix/core"

// A Reader reads a connection on an event loop.
type Reader interface {
	// ReadOnce reads and handles a limited amount of data without blocking.
	ReadOnce(l *core.Loop) Result
}

// A Result determines when a Reader is called next.
type Result uint8

const (
	AwaitData         Result = iota // after more data has arrived; the last TryRead did not fill its buffer
	ReadAgain                       // in the loop's next pass
	AwaitResume                     // after Socket.Resume, or earlier if more data arrives
	ReturnToGoroutine               // never; Lend returns
)
