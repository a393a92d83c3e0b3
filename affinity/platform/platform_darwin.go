package platform

import "golang.org/x/sys/unix"

// TotalMemory returns the physical memory of the machine in bytes.
func TotalMemory() (int64, error) {
	bytes, err := unix.SysctlUint64("hw.memsize")
	return int64(bytes), err
}

// PeerUID returns the user ID of the process at the other end of a Unix socket.
func PeerUID(fd uintptr) (int, error) {
	peer, err := unix.GetsockoptXucred(int(fd), unix.SOL_LOCAL, unix.LOCAL_PEERCRED)
	if err != nil {
		return -1, err
	}
	return int(peer.Uid), nil
}
