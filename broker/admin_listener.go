package broker

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"

	"felix/broker/internal/admin"
)

// isAdminConfigured reports whether the configuration names an address or a socket for the admin API.
func (l *listeners) isAdminConfigured() bool {
	return l.config.Admin != "" || l.config.AdminSocket != ""
}

// openAdmin starts the admin listener, if one is needed. It serves only the probes until
// it is activated.
func (l *listeners) openAdmin(startup *startupTracker) (err error) {
	c := &l.config
	socket, problem := l.adminSocketPath()
	if problem != "" {
		l.log.Warn(problem)
	}
	if !c.adminAddr.IsValid() && socket == "" {
		return nil
	}
	var secure *tls.Config
	if c.adminAddr.IsValid() && !c.adminAddr.Addr().IsLoopback() {
		secure = l.credentials.tlsConfig()
		l.credentials.startupCert, err = l.credentials.startupCertificate()
		if err != nil {
			return fmt.Errorf("create a certificate for the admin listener: %w", err)
		}
	}
	l.admin, err = admin.Listen(admin.Config{
		Network:         l.network,
		ListenAddr:      c.adminAddr,
		TLS:             secure,
		LocalGuard:      &l.auth.localGuard,
		SocketPath:      socket,
		StartupProgress: startup.progress,
		LocalNow:        c.Now,
		Logger:          c.Logger,
	})
	if err != nil {
		return err
	}
	l.admin.Start()
	if c.OnAdminListening != nil {
		c.OnAdminListening(l.startingInfo(socket))
	}
	return nil
}

// startingInfo returns the ReadyInfo of a broker that has only its admin listener so far.
func (l *listeners) startingInfo(socket string) ReadyInfo {
	info := ReadyInfo{
		Starting:    true,
		Listen:      l.config.listenAddr.String(),
		Ports:       []uint16{},
		AdminSocket: socket,
		PID:         os.Getpid(),
	}
	if addr := l.adminAddr(); addr.IsValid() {
		info.Admin = addr.String()
	}
	info.CAFile = filepath.Join(l.dir.Path(), "tls", "cert.pem")
	if configured := l.credentials.cert.Load(); configured != nil {
		info.CAFile = configured.file
	}
	return info
}

// adminSocketPath returns the path of the admin API's Unix socket, or "" if the broker has no socket.
// If the socket is disabled because its path is too long, problem holds a warning for the operator.
func (l *listeners) adminSocketPath() (path, problem string) {
	path = cmp.Or(l.config.AdminSocket, filepath.Join(l.dir.Path(), "admin.sock"))
	switch {
	case l.config.AdminSocket == "" && l.config.Admin == "" && l.auth.isDisabled.Load():
		return "", "" // an embedded broker without authentication needs no socket
	case l.network.InMemory():
		return "", "" // a Unix socket would stop the clock of a synctest bubble
	case len(path) > admin.MaxSocketPathBytes:
		return "", fmt.Sprintf("admin socket disabled: path %s has %d bytes, and the limit is %d; "+
			"set admin_socket to a shorter path", path, len(path), admin.MaxSocketPathBytes)
	}
	return path, ""
}

func (l *listeners) adminAddr() netip.AddrPort {
	if l.admin == nil {
		return netip.AddrPort{}
	}
	addr := l.admin.Addr()
	// A listener on 0.0.0.0 also accepts IPv6 and reports [::]. Return the address as it was configured.
	if configured := l.config.adminAddr.Addr(); configured.IsUnspecified() {
		return netip.AddrPortFrom(configured, addr.Port())
	}
	return addr
}
