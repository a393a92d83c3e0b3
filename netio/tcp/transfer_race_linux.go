//go:build race

package tcp

import "syscall"

// rawTransfer uses the wrappers of package syscall, which report the access to b, and the order of a write and its
// read, to the race detector.
func rawTransfer(call, fd uintptr, b []byte) (int, syscall.Errno) {
	return ordinaryTransfer(call, fd, b)
}
