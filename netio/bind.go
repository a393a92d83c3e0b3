package netio

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net"
	"net/netip"
	"syscall"

	"felix/core"
	"felix/netio/sockets"
	"felix/netio/udp"
)

const (
	// maxPortAttempts limits the search for a port number that is free for both UDP and TCP.
	maxPortAttempts = 64
	// firstRandomPort and lastRandomPort are the range of that search. It lies below the ephemeral
	// ports of Linux, so that no outgoing connection takes the port while the broker restarts.
	firstRandomPort, lastRandomPort = 20000, 32767
)

// CheckPorts binds and releases every port that config names, so that a broker can report a port
// that is in use before it creates any files. It reads only Group, Network, Listen, Listeners and
// ListenerPorts.
func CheckPorts(config Config) error {
	listeners, err := config.listenerCount()
	if err != nil {
		return err
	}
	udpConn, tcpListener, err := listenOnPortPair(config.network(), config.Listen, udp.Options{})
	if err != nil {
		return sharedPortError(err)
	}
	udpConn.Close()
	tcpListener.Close()
	for i := 0; i < listeners && listeners > 1; i++ {
		udpConn, tcpListener, err = config.listenDedicated(i, config.Listen, udp.Options{})
		if err != nil {
			return err
		}
		udpConn.Close()
		tcpListener.Close()
	}
	return nil
}

// sharedPortError adds a hint to err that names --listen, the flag that sets the shared port.
func sharedPortError(err error) error { return fmt.Errorf("%w (--listen)", err) }

// bind opens the sockets of the shared port and, if several cores listen, their dedicated ports.
func (s *Server) bind(listeners int) error {
	options := udp.Options{Logger: s.log}
	network := s.config.network()
	var shared []sockets.UDPConn
	tcpListener, err := listenTCPAndUDP(network, s.config.Listen, func(addr netip.AddrPort) (err error) {
		shared, s.kernelRoutesByConnID, err = network.ListenSharedUDP(addr, listeners, options)
		return err
	})
	if err != nil {
		return sharedPortError(err)
	}
	cores := make([]core.ID, listeners)
	for i := range cores {
		cores[i] = core.ID(i)
	}
	s.tcpPorts = append(s.tcpPorts, tcpPort{Listener: tcpListener, cores: cores, handler: s.config.Handler, tls: s.tls})
	s.addr = shared[0].AddrPort()
	for i, udpConn := range shared {
		if err := s.listenQUIC(udpConn, core.ID(i), sharedSocketLabel); err != nil {
			for _, unused := range shared[i+1:] {
				unused.Close()
			}
			return err
		}
	}
	if listeners == 1 {
		return nil
	}
	for i := range listeners {
		udpConn, tcpListener, err := s.config.listenDedicated(i, s.addr, options)
		if err != nil {
			return err
		}
		s.tcpPorts = append(s.tcpPorts,
			tcpPort{Listener: tcpListener, cores: cores[i : i+1], handler: s.config.Handler, tls: s.tls})
		s.dedicatedPorts = append(s.dedicatedPorts, udpConn.AddrPort().Port())
		if err := s.listenQUIC(udpConn, core.ID(i), dedicatedSocketLabel); err != nil {
			return err
		}
	}
	return nil
}

// PortSecurity configures TLS for a port of AddTCPPort.
type PortSecurity struct {
	UseTLS bool
	// AllowTLS12 also accepts TLS 1.2 with an ECDHE key exchange and an AEAD cipher. The default is TLS 1.3 only.
	AllowTLS12 bool
	// OldTLSHint is the remedy that is logged when a client offers no accepted version of TLS.
	OldTLSHint string
}

// AddTCPPort binds a TCP port for another protocol and returns its address. Port 0 selects a free port.
// The port's connections go to handler, and share the limits and the memory budget with all other
// connections of the server. They use TLS without ALPN as security specifies. AddTCPPort must be called
// before Start.
func (s *Server) AddTCPPort(addr netip.AddrPort, handler Handler, security PortSecurity) (netip.AddrPort, error) {
	listener, err := listenTCP(s.config.network(), addr)
	if err != nil {
		return netip.AddrPort{}, err
	}
	port := tcpPort{Listener: listener, cores: s.tcpPorts[0].cores, handler: handler}
	if security.UseTLS {
		port.tls = s.config.tlsConfigWithoutALPN(security.AllowTLS12)
		port.oldTLSHint = security.OldTLSHint
	}
	s.tcpPorts = append(s.tcpPorts, port)
	return netip.AddrPortFrom(addr.Addr(), uint16(listener.Addr().(*net.TCPAddr).Port)), nil
}

// CheckTCPPort binds and releases a port for AddTCPPort. See CheckPorts.
func CheckTCPPort(network sockets.Network, addr netip.AddrPort) error {
	listener, err := listenTCP(network, addr)
	if err != nil {
		return err
	}
	return listener.Close()
}

// listenTCP binds a TCP port. For port 0, it selects a free port below the ephemeral ports.
func listenTCP(network sockets.Network, addr netip.AddrPort) (listener net.Listener, err error) {
	for range maxPortAttempts {
		listener, err = network.Listen(tcpNetwork(addr), candidateAddr(addr))
		if addr.Port() != 0 || !errors.Is(err, syscall.EADDRINUSE) {
			break
		}
	}
	if err != nil {
		return nil, udp.ListenError(addr, err)
	}
	return listener, nil
}

// candidateAddr returns addr, with a random port in place of port 0.
func candidateAddr(addr netip.AddrPort) netip.AddrPort {
	if addr.Port() != 0 {
		return addr
	}
	return netip.AddrPortFrom(addr.Addr(), firstRandomPort+rand.N[uint16](lastRandomPort-firstRandomPort+1))
}

// tcpNetwork returns the name of the network for package net. It keeps 0.0.0.0 from accepting IPv6.
func tcpNetwork(addr netip.AddrPort) string {
	if addr.Addr().Is4() {
		return "tcp4"
	}
	return "tcp"
}

// listenDedicated binds the UDP and TCP sockets for the dedicated port of listening core i. shared
// is the address of the shared port. If the configuration specifies no ports and the default port
// is in use, it binds any free port instead.
func (c *Config) listenDedicated(
	i int, shared netip.AddrPort, options udp.Options,
) (sockets.UDPConn, net.Listener, error) {
	port, err := c.dedicatedPort(i, shared.Port())
	if err != nil {
		return nil, nil, err
	}
	udpConn, tcpListener, err := listenOnPortPair(c.network(), netip.AddrPortFrom(shared.Addr(), port), options)
	if c.Listen.Port() == 0 && len(c.ListenerPorts) == 0 && errors.Is(err, syscall.EADDRINUSE) {
		udpConn, tcpListener, err = listenOnPortPair(c.network(), netip.AddrPortFrom(shared.Addr(), 0), options)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("dedicated port of core %d: %w (--listener-ports)", i, err)
	}
	return udpConn, tcpListener, nil
}

// dedicatedPort returns the port number for listening core i, or 0 for any free port. By default
// the dedicated ports follow the shared port, so that they stay the same across restarts.
func (c *Config) dedicatedPort(i int, boundPort uint16) (uint16, error) {
	if len(c.ListenerPorts) > 0 {
		return c.ListenerPorts[i], nil
	}
	shared := int(cmp.Or(c.Listen.Port(), boundPort))
	if shared == 0 {
		return 0, nil
	}
	port := shared + 1 + i
	if port > math.MaxUint16 {
		return 0, fmt.Errorf("dedicated port of core %d would be %d; choose a lower listen port, "+
			"fewer listeners, or set listener_ports", i, port)
	}
	return uint16(port), nil
}

// listenOnPortPair binds one UDP socket and one TCP listener with the same port number.
func listenOnPortPair(
	network sockets.Network, addr netip.AddrPort, options udp.Options,
) (sockets.UDPConn, net.Listener, error) {
	var udpConn sockets.UDPConn
	tcpListener, err := listenTCPAndUDP(network, addr, func(addr netip.AddrPort) (err error) {
		udpConn, err = network.ListenUDP(addr, options)
		return err
	})
	return udpConn, tcpListener, err
}

// listenTCPAndUDP binds a TCP port and calls listenUDP to bind the UDP port with the same number.
// For port 0 it searches for a number that is free for both.
func listenTCPAndUDP(
	network sockets.Network, addr netip.AddrPort, listenUDP func(netip.AddrPort) error,
) (net.Listener, error) {
	for attempt := 1; ; attempt++ {
		candidate := candidateAddr(addr)
		failedProtocol := "TCP"
		listener, err := network.Listen(tcpNetwork(addr), candidate)
		if err != nil {
			err = udp.ListenError(addr, err)
		} else {
			failedProtocol = "UDP"
			err = listenUDP(candidate)
			if err == nil {
				return listener, nil
			}
			listener.Close()
		}
		switch {
		case !errors.Is(err, syscall.EADDRINUSE) || attempt == maxPortAttempts:
			return nil, err
		case addr.Port() != 0:
			return nil, fmt.Errorf("listen on %s: %w for %s, and the broker needs the port for both UDP and TCP; "+
				"stop the process that holds it or choose another port", addr, syscall.EADDRINUSE, failedProtocol)
		}
	}
}
