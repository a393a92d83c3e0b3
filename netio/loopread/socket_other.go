//go:build !linux

package loopread

import (
	"felix/core"
	"felix/netio/tcp"
)

// A Socket has no effect on this system, where only goroutines read connections.
type Socket struct{}

// Lend returns false.
func (*Socket) Lend(*tcp.Conn, *core.Loop, Reader) bool { return false }

// Release returns nil.
func (*Socket) Release() error { return nil }
