//go:build !linux

package netio

// A loopSocket is unused on this system, where only goroutines read connections.
type loopSocket struct{}

func (*loopSocket) release() {}
