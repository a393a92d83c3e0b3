//go:build !linux

package platform

import (
	"os"
	"os/exec"
	"syscall"
	"time"
)

// MaxSocketPathBytes is the maximum length of a Unix socket path on macOS.
const MaxSocketPathBytes = 103

// Datasync makes the data of f durable. On macOS, fsync does not flush the drive's write cache, so
// os.File.Sync uses fcntl(F_FULLFSYNC), which does.
func Datasync(f *os.File) error { return f.Sync() }

// Preallocate is supported only on Linux.
func Preallocate(f *os.File, size int64) error { return Unsupported("fallocate") }

// ReserveBlocks is supported only on Linux.
func ReserveBlocks(f *os.File, offset, length int64) error { return Unsupported("fallocate") }

// Prefetch is supported only on Linux.
func Prefetch(fd int, offset, length int64) error { return Unsupported("fadvise") }

// StartWriteback is supported only on Linux.
func StartWriteback(fd int, offset, length int64) error { return Unsupported("sync_file_range") }

// EvictFromPageCache is supported only on Linux.
func EvictFromPageCache(f *os.File) error { return Unsupported("fadvise") }

// BypassPageCache is supported only on Linux.
func BypassPageCache(fd int) error { return Unsupported("O_DIRECT") }

// ReadProcFile is supported only on Linux.
func ReadProcFile(path string, buf []byte) (int, error) { return 0, Unsupported("/proc") }

// WaitForHangup is supported only on Linux. Elsewhere, the next write detects a closed pipe.
func WaitForHangup(f *os.File, timeout time.Duration) (bool, error) {
	return false, Unsupported("waiting for a hangup")
}

// SetParentDeathSignal has an effect only on Linux. Elsewhere, cmd keeps running if this process
// dies without stopping it.
func SetParentDeathSignal(cmd *exec.Cmd, signal syscall.Signal) {}

// IsProcessExiting returns false, because only Linux shows whether a process is exiting.
func IsProcessExiting(pid int) bool { return false }
