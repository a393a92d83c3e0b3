package localpeer

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"os"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"
)

// IsSupported reports whether this system can name the owner of a socket. If not, a Guard admits no account.
const IsSupported = true

// loopbackIndex is the index of the loopback interface in every network namespace.
const loopbackIndex = 1

// diagID, diagRequest and diagResponse are inet_diag_sockid, inet_diag_req_v2 and inet_diag_msg of sock_diag(7).
type (
	diagID struct {
		SourcePort, DestinationPort [2]byte // big-endian
		Source, Destination         [16]byte
		Interface                   uint32
		Cookie                      uint64
	}
	diagRequest struct {
		Header           unix.NlMsghdr
		Family, Protocol uint8
		_                [2]byte
		States           uint32
		ID               diagID
	}
	diagResponse struct {
		_          [4]byte
		ID         diagID
		_          [3]uint32
		UID, Inode uint32
	}
)

// findTCPPeer returns the socket at the other end of an accepted connection.
func findTCPPeer(conn net.Conn) (socket, error) {
	withDescriptor, ok := conn.(syscall.Conn)
	if !ok {
		return socket{}, fmt.Errorf("a %T has no descriptor", conn)
	}
	raw, err := withDescriptor.SyscallConn()
	if err != nil {
		return socket{}, err
	}
	found, err := query(unix.IPPROTO_TCP, addrPortOf(conn.RemoteAddr()), addrPortOf(conn.LocalAddr()))
	if err != nil {
		return socket{}, err
	}
	controlErr := raw.Control(func(fd uintptr) { _, err = unix.Getpeername(int(fd)) })
	if isListener := found.ID.DestinationPort == [2]byte{}; isListener || controlErr != nil || err != nil {
		return socket{}, errClosed
	}
	return found.socket()
}

// findUDPPeer returns the socket that receives the datagrams from local to peer.
func findUDPPeer(local, peer netip.AddrPort) (socket, error) {
	if !peer.Addr().IsLoopback() { // A wildcard socket would match the address of another machine.
		return socket{}, fmt.Errorf("%s is not a loopback address", peer.Addr())
	}
	if first := firstEphemeralPort(); int(peer.Port()) < first {
		return socket{},
			fmt.Errorf("its UDP port %d is below the ephemeral ports, which begin at %d", peer.Port(), first)
	}
	// For UDP, the kernel takes the source and the destination of a datagram, not those of the socket.
	found, err := query(unix.IPPROTO_UDP, local, peer)
	if err != nil {
		return socket{}, err
	}
	return found.socket()
}

func (r *diagResponse) socket() (socket, error) {
	switch {
	case r.Inode == 0:
		return socket{}, errClosed
	case int(r.UID) == unmappedUID():
		return socket{}, errors.New("it has no ID in the broker's user namespace")
	}
	return socket{uid: int(r.UID), cookie: r.ID.Cookie}, nil
}

// query asks the kernel for one socket.
func query(protocol uint8, source, destination netip.AddrPort) (*diagResponse, error) {
	request := diagRequest{
		Header: unix.NlMsghdr{Type: unix.SOCK_DIAG_BY_FAMILY, Flags: unix.NLM_F_REQUEST},
		Family: unix.AF_INET6, Protocol: protocol, States: math.MaxUint32,
		ID: diagID{Interface: loopbackIndex, Cookie: math.MaxUint64}, // INET_DIAG_NOCOOKIE
	}
	request.Header.Len = uint32(binary.Size(request))
	if source.Addr().Unmap().Is4() { // This also finds dual-stack sockets.
		request.Family = unix.AF_INET
	}
	binary.BigEndian.PutUint16(request.ID.SourcePort[:], source.Port())
	binary.BigEndian.PutUint16(request.ID.DestinationPort[:], destination.Port())
	copy(request.ID.Source[:], source.Addr().Unmap().AsSlice())
	copy(request.ID.Destination[:], destination.Addr().Unmap().AsSlice())
	encoded, _ := binary.Append(nil, binary.NativeEndian, request) // cannot fail: the type has a fixed size
	response := new(diagResponse)
	payload, err := exchange(encoded)
	if err == nil {
		_, err = binary.Decode(payload, binary.NativeEndian, response)
	}
	if errors.Is(err, unix.ENOENT) {
		return nil, errors.New("its socket is closed, or the kernel lacks the module tcp_diag or udp_diag")
	}
	if err != nil {
		return nil, fmt.Errorf("sock_diag over AF_NETLINK: %w", err)
	}
	return response, nil
}

// diagSocket returns the process's netlink socket, which stays open. diagMu guards its use.
var diagSocket = sync.OnceValues(func() (int, error) {
	return unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, unix.NETLINK_SOCK_DIAG)
})

var diagMu sync.Mutex

// prepare obtains everything that needs a descriptor, so that lookups work while clients hold all descriptors.
func prepare() {
	_, _ = diagSocket() // Each lookup reports the error.
	unmappedUID()
}

// exchange sends a netlink request and returns the payload of the response. The kernel queues exactly one response
// before the send returns, so the read gets no response of another request.
func exchange(request []byte) ([]byte, error) {
	fd, err := diagSocket()
	if err != nil {
		return nil, err
	}
	diagMu.Lock()
	defer diagMu.Unlock()
	// Only processes with CAP_NET_ADMIN could send a forged response to this socket.
	if err := unix.Sendto(fd, request, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return nil, err
	}
	buffer := make([]byte, 1<<10) // The attributes at the end of a longer response are not needed.
	n, err := unix.Read(fd, buffer)
	if err != nil {
		return nil, err
	}
	var header unix.NlMsghdr
	headerBytes, err := binary.Decode(buffer[:n], binary.NativeEndian, &header)
	if err == nil && header.Type == unix.NLMSG_ERROR {
		err = unix.Errno(-int32(binary.NativeEndian.Uint32(buffer[headerBytes:])))
	}
	return buffer[headerBytes:n], err
}

// firstEphemeralPort returns the lowest port that the kernel selects for a socket. The setting can change at any time.
func firstEphemeralPort() int {
	return readNumbers("/proc/sys/net/ipv4/ip_local_port_range", 32768)[0]
}

// unmappedUID returns the ID that stands for the accounts outside this process's user namespace, or -1 if that
// namespace has all accounts.
var unmappedUID = sync.OnceValue(func() int {
	if firstRange := readNumbers("/proc/self/uid_map", 0, 0, 0); int64(firstRange[2]) == math.MaxUint32 {
		return -1
	}
	return readNumbers("/proc/sys/kernel/overflowuid", 65534)[0]
})

// readNumbers replaces values with the numbers at the start of a file, as far as it can read them.
func readNumbers(file string, values ...int) []int {
	text, _ := os.ReadFile(file)
	var targets []any
	for i := range values {
		targets = append(targets, &values[i])
	}
	fmt.Sscan(string(text), targets...)
	return values
}
