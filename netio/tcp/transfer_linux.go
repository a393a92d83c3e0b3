//go:build !race

package tcp

import (
	"syscall"
	"unsafe"
)

// transfer makes a read or write system call on a non-blocking socket. It bypasses the Go scheduler; see "Decisions" in
// doc.go.
func transfer(call, fd uintptr, b []byte) (int, syscall.Errno) {
	for {
		n, _, errno := syscall.RawSyscall(call, fd, uintptr(unsafe.Pointer(unsafe.SliceData(b))), uintptr(len(b)))
		if errno != syscall.EINTR {
			return int(n), errno
		}
	}
}
