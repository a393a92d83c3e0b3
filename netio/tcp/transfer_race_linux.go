//go:build race

package tcp

import "syscall"

// transfer makes a read or write system call. It uses the wrappers of package syscall, which report the access to b,
// and the order of a write and its read, to the race detector.
func transfer(call, fd uintptr, b []byte) (int, syscall.Errno) {
	wrapper := syscall.Write
	if call == syscall.SYS_READ {
		wrapper = syscall.Read
	}
	for {
		n, err := wrapper(int(fd), b)
		if errno, _ := err.(syscall.Errno); errno != syscall.EINTR {
			return n, errno
		}
	}
}
