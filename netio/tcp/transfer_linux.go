//go:build !race

package tcp

import (
	"syscall"
	"unsafe"
)

// rawTransfer makes one read or write system call, and bypasses the Go scheduler.
func rawTransfer(call, fd uintptr, b []byte) (int, syscall.Errno) {
	n, _, errno := syscall.RawSyscall(call, fd, uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)))
	return int(n), errno
}
