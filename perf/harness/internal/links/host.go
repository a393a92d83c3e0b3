package links

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"strings"

	"golang.org/x/sys/unix"

	"felix/netio/sockets"
	"felix/netio/udp"
)

const (
	deviceName = "link0"
	// deviceHeaderBytes is the size of struct virtio_net_hdr, which precedes each packet. It describes the
	// segmentation and the checksum that the sender has omitted, and reaches the receiver unchanged.
	deviceHeaderBytes = 10
	// deviceQueuePackets is large, so that a late forwarding thread causes no loss.
	deviceQueuePackets = 20000

	threadNamespacePath = "/proc/thread-self/ns/net"
)

// A Host is a network namespace. It implements sockets.Network with sockets in that namespace. Addresses must be
// numeric, because package net resolves and dials names on other threads.
type Host struct {
	sockets.Network // provides the methods that open no socket
	IP              netip.Addr

	index     int
	namespace *os.File
	device    int // descriptor of the TUN device, or -1
}

func newHost(index int) *Host {
	ip := netip.AddrFrom4([4]byte{10, 77, 0, byte(index + 1)})
	return &Host{Network: sockets.OS, IP: ip, index: index, device: -1}
}

// open creates the namespace and its device.
func (h *Host) open() error {
	err := restoringNamespace(func() (err error) {
		if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("create a namespace: %w", err)
		}
		h.namespace, err = os.Open(threadNamespacePath)
		if err != nil {
			return err
		}
		return h.openDevice()
	})
	if err != nil {
		return err
	}
	return h.configure("link set lo up\naddress add %s/24 dev %[2]s\nlink set %[2]s txqueuelen %d up",
		h.IP, deviceName, deviceQueuePackets)
}

func (h *Host) openDevice() (err error) {
	h.device, err = unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		return fmt.Errorf("open /dev/net/tun: %w", err)
	}
	request, err := unix.NewIfreq(deviceName)
	if err != nil {
		return err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
	if err := unix.IoctlIfreq(h.device, unix.TUNSETIFF, request); err != nil {
		return fmt.Errorf("create a TUN device: %w", err)
	}
	return h.allowLargeSegments(true)
}

func (h *Host) close() {
	if h.device >= 0 {
		unix.Close(h.device)
	}
	h.namespace.Close()
}

// allowLargeSegments turns the device's TCP segmentation offload on or off.
func (h *Host) allowLargeSegments(allow bool) error {
	offloads := unix.TUN_F_CSUM
	if allow {
		offloads |= unix.TUN_F_TSO4
	}
	if err := unix.IoctlSetInt(h.device, unix.TUNSETOFFLOAD, offloads); err != nil {
		return fmt.Errorf("set the offloads of %s: %w", h.IP, err)
	}
	return nil
}

// configure runs commands of the program ip, one per line.
func (h *Host) configure(format string, args ...any) error {
	script := fmt.Sprintf(format, args...)
	command := h.Command("ip", "-batch", "-")
	cmd := exec.Command(command[0], command[1:]...)
	cmd.Stdin = strings.NewReader(script + "\n")
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("ip %q: %w: %s", script, err, output)
	}
	return nil
}

// SetMTU changes the MTU of the host's device, which starts at 1,500. Unlike Link.MTUBytes, the kernel knows it.
func (h *Host) SetMTU(bytes int) error { return h.configure("link set %s mtu %d", deviceName, bytes) }

// SetCongestionControl selects the algorithm of new TCP connections, such as "cubic" or "bbr". The default is that of
// the machine. It changes the route, because a namespace's sysctl accepts only some of the algorithms.
func (h *Host) SetCongestionControl(name string) error {
	return h.configure("route replace %s dev %s congctl %s", netip.PrefixFrom(h.IP, 24).Masked(), deviceName, name)
}

// Addr returns the IP:PORT of a port on the host.
func (h *Host) Addr(port int) string { return fmt.Sprint(h.IP, ":", port) }

// Command returns a command line that executes the given command line on the host, without a further process.
func (h *Host) Command(command ...string) []string {
	return append([]string{"nsenter", fmt.Sprintf("--net=/proc/%d/fd/%d", os.Getpid(), h.namespace.Fd())}, command...)
}

// restoringNamespace calls f, which may move its thread to another network namespace, and moves the thread back.
func restoringNamespace(f func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	original, err := os.Open(threadNamespacePath)
	if err != nil {
		return err
	}
	defer original.Close()
	// This call changes nothing, but proves that the thread has the permission to return.
	if err := enter(original); err != nil {
		return err
	}
	err = f()
	if err := enter(original); err != nil {
		panic("BUG: links: " + err.Error())
	}
	return err
}

func enter(namespace *os.File) error {
	return os.NewSyscallError("setns", unix.Setns(int(namespace.Fd()), unix.CLONE_NEWNET))
}

// openOn calls open in the namespace of h. A socket stays in the namespace in which it was created.
func openOn[T any](h *Host, open func() (T, error)) (socket T, err error) {
	err = restoringNamespace(func() (err error) {
		if err := enter(h.namespace); err != nil {
			return err
		}
		socket, err = open()
		return err
	})
	return socket, err
}

// Listen implements sockets.Network.
func (h *Host) Listen(network string, addr netip.AddrPort) (net.Listener, error) {
	return openOn(h, func() (net.Listener, error) { return sockets.OS.Listen(network, addr) })
}

// DialContext implements sockets.Network.
func (h *Host) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	if _, err := netip.ParseAddrPort(address); err != nil {
		return nil, fmt.Errorf("dial %q from %s: %w", address, h.IP, err)
	}
	return openOn(h, func() (net.Conn, error) { return sockets.OS.DialContext(ctx, network, address) })
}

// ListenUDP implements sockets.Network.
func (h *Host) ListenUDP(addr netip.AddrPort, options udp.Options) (sockets.UDPConn, error) {
	return openOn(h, func() (sockets.UDPConn, error) { return sockets.OS.ListenUDP(addr, options) })
}

// ListenSharedUDP implements sockets.Network.
func (h *Host) ListenSharedUDP(addr netip.AddrPort, n int, options udp.Options) ([]sockets.UDPConn, bool, error) {
	var steered bool
	conns, err := openOn(h, func() (conns []sockets.UDPConn, err error) {
		conns, steered, err = sockets.OS.ListenSharedUDP(addr, n, options)
		return conns, err
	})
	return conns, steered, err
}
