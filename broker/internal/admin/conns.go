package admin

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"sync"
	"syscall"

	"felix/affinity/platform"
)

// A connTable tracks the open connections and limits them to maxConnections. When the table is
// full, a new connection evicts the oldest connection that is not protected from eviction or, if
// there is none, the oldest idle connection. Authenticating protects a connection, but only up to a
// limit, so no client can lock others out by holding connections open.
type connTable struct {
	mu            sync.Mutex
	byConn        map[net.Conn]*connInfo
	acceptedCount uint64 // total number of connections accepted
}

// A connInfo is the state of one connection. The field viaUnixSocket is immutable, and the others are
// guarded by connTable.mu.
type connInfo struct {
	// acceptOrder numbers the connections in the order in which they were accepted.
	acceptOrder       uint64
	state             http.ConnState
	evictionProtected bool   // the connection is evicted only while it is idle
	tenant            string // tenant whose credential protected the connection
	viaUnixSocket     bool   // root or the broker's user connected through the Unix socket
}

// Limits on the connections that authentication protects from eviction. Further authenticated
// connections are served, but are evicted like unauthenticated connections.
const (
	maxEvictionProtectedConns          = maxConnections * 3 / 4
	maxEvictionProtectedConnsPerTenant = maxEvictionProtectedConns / 2
)

// connInfoContextKey is the context key for a connection's *connInfo.
type connInfoContextKey struct{}

// add registers a new connection, and evicts a connection if the table is full. It closes a Unix
// socket connection from any user other than root and the broker's own. It is the http.Server's
// ConnContext hook.
func (p *connTable) add(ctx context.Context, c net.Conn) context.Context {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.acceptedCount++
	added := &connInfo{acceptOrder: p.acceptedCount}
	if socket, ok := c.(*net.UnixConn); ok {
		added.viaUnixSocket = isOwnerOrRoot(socket)
		if !added.viaUnixSocket {
			c.Close()
		}
		added.evictionProtected = true
	}
	if len(p.byConn) >= maxConnections {
		victim := c // if all others are protected and active, which requires socket clients
		var victimInfo *connInfo
		for other, info := range p.byConn {
			evictable := !info.evictionProtected || info.state == http.StateIdle
			if evictable && (victimInfo == nil || info.evictsBefore(victimInfo)) {
				victim, victimInfo = other, info
			}
		}
		abortConn(victim)
		delete(p.byConn, victim)
	}
	p.byConn[c] = added
	return context.WithValue(ctx, connInfoContextKey{}, added)
}

// evictsBefore reports whether c is a better candidate for eviction than the other connection.
func (c *connInfo) evictsBefore(other *connInfo) bool {
	if c.evictionProtected != other.evictionProtected {
		return !c.evictionProtected
	}
	return c.acceptOrder < other.acceptOrder
}

// setState records a connection's state and forgets a closed connection. It is the http.Server's
// ConnState hook.
func (p *connTable) setState(c net.Conn, state http.ConnState) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if info := p.byConn[c]; info != nil {
		info.state = state
	}
	if state == http.StateClosed {
		delete(p.byConn, c)
	}
}

// markAuthenticated protects an authenticated connection from eviction, unless the limits on
// protected connections have been reached.
func (p *connTable) markAuthenticated(info *connInfo, tenant string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	all, ofTenant := 0, 0
	for _, other := range p.byConn {
		if other.evictionProtected {
			all++
			if other.tenant == tenant {
				ofTenant++
			}
		}
	}
	if !info.evictionProtected && all < maxEvictionProtectedConns && ofTenant < maxEvictionProtectedConnsPerTenant {
		info.evictionProtected, info.tenant = true, tenant
	}
}

// closeUnused closes the connections that have not started a request. In Go 1.26, Shutdown would
// wait 5 s for them.
func (p *connTable) closeUnused() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c, info := range p.byConn {
		if info.state == http.StateNew {
			abortConn(c)
		}
	}
}

// abortConn closes a connection immediately. It skips the TLS close notification, because sending
// that could block.
func abortConn(c net.Conn) {
	if secure, ok := c.(*tls.Conn); ok {
		c = secure.NetConn()
	}
	c.Close()
}

// isOwnerOrRoot reports whether the peer of a Unix socket connection runs as root or as the same
// user as this process.
func isOwnerOrRoot(c *net.UnixConn) bool {
	raw, err := c.SyscallConn()
	if err != nil {
		return false
	}
	var uid int
	controlled := raw.Control(func(fd uintptr) {
		uid, err = platform.PeerUID(fd)
	})
	return controlled == nil && err == nil && (uid == 0 || uid == os.Geteuid())
}

// MaxSocketPathBytes is the maximum length of a Unix socket path.
const MaxSocketPathBytes = platform.MaxSocketPathBytes

// listenSocket creates a Unix socket with mode 0600. It replaces a stale socket at path, but not a
// socket that is in use or any other kind of file.
func listenSocket(path string) (net.Listener, error) {
	wrap := func(err error) error {
		if errno, ok := errors.AsType[syscall.Errno](err); ok {
			err = errno
		}
		return fmt.Errorf("create admin socket %q: %w; "+
			"set admin_socket to a path in a directory that this user can write", path, err)
	}
	if info, err := os.Lstat(path); err == nil {
		if info.Mode().Type() != fs.ModeSocket {
			return nil, wrap(errors.New("path exists and is not a socket"))
		}
		if c, err := net.Dial("unix", path); err == nil {
			c.Close()
			return nil, wrap(errors.New("another process is listening on it"))
		}
		if err := os.Remove(path); err != nil {
			return nil, wrap(err)
		}
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		return nil, wrap(err)
	}
	// until now, only isOwnerOrRoot has restricted access
	if err := os.Chmod(path, 0o600); err != nil {
		l.Close()
		return nil, wrap(err)
	}
	return l, nil
}
