package platform

import (
	"errors"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// MaxSocketPathBytes is the maximum length of a Unix socket path.
const MaxSocketPathBytes = 107

// Datasync makes the data of f durable with fdatasync. It returns the bare errno, including EINTR.
func Datasync(f *os.File) error { return unix.Fdatasync(int(f.Fd())) }

// Preallocate reserves disk blocks for the first size bytes of f, and extends f to that size. The
// error matches errors.ErrUnsupported if the file system cannot preallocate.
func Preallocate(f *os.File, size int64) error { return unix.Fallocate(int(f.Fd()), 0, 0, size) }

// ReserveBlocks reserves disk blocks for length bytes of f from offset on, without changing its
// size.
func ReserveBlocks(f *os.File, offset, length int64) error {
	return unix.Fallocate(int(f.Fd()), unix.FALLOC_FL_KEEP_SIZE, offset, length)
}

// Prefetch asks the kernel to read length bytes of a file, from offset on, into the page cache.
func Prefetch(fd int, offset, length int64) error {
	return unix.Fadvise(fd, offset, length, unix.FADV_WILLNEED)
}

// StartWriteback starts to write the dirty pages in length bytes of a file, from offset on, to the device. It does
// not wait for the result, so it leaves any write error to be reported by the next sync.
func StartWriteback(fd int, offset, length int64) error {
	return unix.SyncFileRange(fd, offset, length, unix.SYNC_FILE_RANGE_WRITE)
}

// EvictFromPageCache drops the clean pages of a file, so that the next read comes from the device.
func EvictFromPageCache(f *os.File) error {
	return unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
}

// BypassPageCache turns on direct I/O for an open file. Its reads then come from the device and leave the
// page cache unchanged. Their buffers, offsets and lengths must be aligned to the device's blocks.
func BypassPageCache(fd int) error {
	flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFL, 0)
	if err != nil {
		return err
	}
	_, err = unix.FcntlInt(uintptr(fd), unix.F_SETFL, flags|unix.O_DIRECT)
	return err
}

// ReadProcFile reads the start of a file in /proc or /sys into buf, and returns the number of bytes
// read. It needs six system calls fewer than package os.
func ReadProcFile(path string, buf []byte) (int, error) {
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	defer unix.Close(fd)
	n, err := unix.Read(fd, buf)
	return max(n, 0), err
}

// TotalMemory returns the physical memory of the machine in bytes.
func TotalMemory() (int64, error) {
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err != nil {
		return 0, err
	}
	return int64(uint64(info.Totalram) * uint64(info.Unit)), nil
}

// PeerUID returns the user ID of the process at the other end of a Unix socket.
func PeerUID(fd uintptr) (int, error) {
	peer, err := unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	if err != nil {
		return -1, err
	}
	return int(peer.Uid), nil
}

// WaitForHangup waits up to timeout for the reader of the pipe or terminal f to close its end, and
// reports whether it did.
func WaitForHangup(f *os.File, timeout time.Duration) (bool, error) {
	fds := []unix.PollFd{{Fd: int32(f.Fd())}} // poll always reports errors and hangups
	n, err := unix.Poll(fds, int(timeout.Milliseconds()))
	if err != nil && !errors.Is(err, unix.EINTR) {
		return false, err
	}
	return n > 0 && fds[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0, nil
}

// SetParentDeathSignal makes the kernel send signal to cmd if this process dies first. Call it
// before cmd starts. A process that pins threads must start cmd with affinity.StartCommand.
func SetParentDeathSignal(cmd *exec.Cmd, signal syscall.Signal) { sysProcAttr(cmd).Pdeathsig = signal }

// IsProcessExiting reports whether a process has been killed or has begun to exit, but may still hold
// its files and sockets. The kernel closes them when the last thread ends.
func IsProcessExiting(pid int) bool {
	status, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/status")
	return err == nil && statusShowsExit(string(status))
}

// statusShowsExit implements IsProcessExiting for the content of /proc/PID/status.
func statusShowsExit(status string) bool {
	fields := map[string]string{}
	for line := range strings.Lines(status) {
		name, value, _ := strings.Cut(line, ":")
		fields[name] = strings.TrimSpace(value)
	}
	if strings.HasPrefix(fields["State"], "Z") { // the main thread has ended
		return fields["Threads"] != "1"
	}
	// SIGKILL stays pending for the process until the process is gone.
	pending, _ := strconv.ParseUint(fields["ShdPnd"], 16, 64)
	return pending&(1<<(unix.SIGKILL-1)) != 0
}
