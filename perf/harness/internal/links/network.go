package links

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

const (
	maxHosts = 254
	// maxIdleWait is the longest time until the forwarding thread notices Close.
	maxIdleWait = 50 * time.Millisecond
	// maxReadsPerTurn keeps one busy sender from delaying the packets of the other hosts.
	maxReadsPerTurn = 32
	// forwarderNice lets the forwarding thread preempt the programs that are measured.
	forwarderNice = -15

	ipv4HeaderBytes       = 20
	ipv4DestinationOffset = 16
)

// A Network is a set of hosts with a link from each host to every other host.
type Network struct {
	Hosts []*Host

	isClosed   atomic.Bool
	forwarding sync.WaitGroup
	forwardErr error // set before forwarding ends

	mu    sync.Mutex
	paths [][]path // by sender and receiver; guarded by mu
}

// New creates a network whose links are all the zero Link. The caller must close it.
func New(hosts int) (*Network, error) {
	if hosts > maxHosts {
		return nil, fmt.Errorf("create a network: %d hosts exceed the limit of %d", hosts, maxHosts)
	}
	n := new(Network)
	for i := range hosts {
		h := newHost(i)
		n.Hosts = append(n.Hosts, h)
		n.paths = append(n.paths, make([]path, hosts))
		if err := h.open(); err != nil {
			return nil, errors.Join(fmt.Errorf("create host %s: %w", h.IP, err), n.Close())
		}
	}
	n.forwarding.Go(func() { n.forwardErr = withRaisedPriority(n.forward) })
	return n, nil
}

// Close removes the devices and releases the namespaces. It also returns any error that has ended the forwarding.
func (n *Network) Close() error {
	if n.isClosed.Swap(true) {
		return nil
	}
	n.forwarding.Wait()
	for _, h := range n.Hosts {
		h.close()
	}
	return n.forwardErr
}

// Change applies edit to the link from each of the senders to each of the receivers.
func (n *Network) Change(senders, receivers []*Host, edit func(*Link)) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, from := range senders {
		paths := n.paths[from.index]
		for _, to := range receivers {
			if to != from {
				edit(&paths[to.index].Link)
			}
		}
		if err := from.allowLargeSegments(!slices.ContainsFunc(paths, path.needsRealPackets)); err != nil {
			return err
		}
	}
	return nil
}

// DeliveredBytes returns the total size of the IP packets that one host has received from another.
func (n *Network) DeliveredBytes(from, to *Host) int64 {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.paths[from.index][to.index].deliveredBytes
}

// withRaisedPriority calls f on a thread of its own. The thread must survive, because its exit would send the
// parent-death signal to the processes that it has started earlier.
func withRaisedPriority(f func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	previous, err := unix.SchedGetAttr(0, 0)
	if err != nil {
		return fmt.Errorf("read the priority of the forwarding thread: %w", err)
	}
	if err := unix.Setpriority(unix.PRIO_PROCESS, 0, forwarderNice); err != nil {
		return fmt.Errorf("raise the priority of the forwarding thread: %w", err)
	}
	err = f()
	return errors.Join(err, unix.Setpriority(unix.PRIO_PROCESS, 0, int(previous.Nice)))
}

// forward moves packets between the devices until the network is closed.
func (n *Network) forward() error {
	var devices []unix.PollFd
	for _, h := range n.Hosts {
		devices = append(devices, unix.PollFd{Fd: int32(h.device), Events: unix.POLLIN})
	}
	buffer := make([]byte, deviceHeaderBytes+64<<10)
	for !n.isClosed.Load() {
		next, err := n.deliverDuePackets()
		if err != nil {
			return err
		}
		timeout := unix.NsecToTimespec(int64(max(time.Until(next), 0)))
		if _, err := unix.Ppoll(devices, &timeout, nil); err != nil && err != unix.EINTR {
			return fmt.Errorf("wait for packets: %w", err)
		}
		for i, device := range devices {
			if device.Revents == 0 {
				continue
			}
			if err := n.readPackets(n.Hosts[i], buffer); err != nil {
				return err
			}
		}
	}
	return nil
}

// readPackets moves packets from a host's device to its links. It drops packets for unknown addresses.
func (n *Network) readPackets(from *Host, buffer []byte) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	for range maxReadsPerTurn {
		size, err := unix.Read(from.device, buffer)
		if err == unix.EAGAIN {
			break
		}
		if err != nil {
			return fmt.Errorf("read a packet of %s: %w", from.IP, err)
		}
		ip := buffer[deviceHeaderBytes:size]
		if len(ip) < ipv4HeaderBytes || ip[0]>>4 != 4 {
			continue
		}
		destination := [4]byte(ip[ipv4DestinationOffset:])
		if to := slices.IndexFunc(n.Hosts, func(h *Host) bool { return h.IP.As4() == destination }); to >= 0 {
			n.paths[from.index][to].send(time.Now(), buffer[:size])
		}
	}
	return nil
}

// deliverDuePackets writes the packets that are due to their devices, and returns the time for its next call.
func (n *Network) deliverDuePackets() (next time.Time, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	now := time.Now()
	next = now.Add(maxIdleWait)
	for _, paths := range n.paths {
		for i, to := range n.Hosts {
			p := &paths[i]
			for frame := p.receive(now); frame != nil; frame = p.receive(now) {
				if _, err := unix.Write(to.device, frame); err != nil {
					return next, fmt.Errorf("deliver a packet to %s: %w", to.IP, err)
				}
			}
			if len(p.inFlight) > 0 && p.inFlight[0].due.Before(next) {
				next = p.inFlight[0].due
			}
		}
	}
	return next, nil
}
