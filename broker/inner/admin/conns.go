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

	"golang.org/x/sys/unix"
)

// connTable are the connections of the listener. When all are taken, the oldest goes that has shown no valid token, or
// else the oldest that is idle. Tokens keep at most maxProtectedConns places, so nobody can silence the listener by holding
// connections.
type connTable struct {
	mu       sync.Mutex
	byConn   map[net.Conn]*connInfo
	accepted uint64 // connections so far
}

// A connInfo is one connection. Its fields are guarded by places.mu, but for local, which does not change.
type connInfo struct {
	sequence  uint64
	state     http.ConnState
	protected bool   // somebody was identified on it
	tenant    string // of that one
	viaSocket bool   // it came by the socket, from its owner or root
}

// Bounds on the places that tokens keep. A connection beyond them is served, and goes as early as that of a stranger.
const (
	maxProtectedConns          = maxConnections * 3 / 4
	maxProtectedConnsPerTenant = maxProtectedConns / 2
)

type connInfoKey struct{}

// add gives a new connection its place. It is http.Server's ConnContext.
func (p *connTable) add(ctx context.Context, c net.Conn) context.Context {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.accepted++
	added := &connInfo{sequence: p.accepted}
	if socket, ok := c.(*net.UnixConn); ok {
		if added.viaSocket = isOwnerOrRoot(socket); !added.viaSocket {
			c.Close()
		}
		added.protected = true
	}
	if len(p.byConn) >= maxConnections {
		victim := c // when the socket has all the other places
		var victimInfo *connInfo
		for other, info := range p.byConn {
			if (!info.protected || info.state == http.StateIdle) &&
				(victimInfo == nil || !info.protected && victimInfo.protected || info.protected == victimInfo.protected && info.sequence < victimInfo.sequence) {
				victim, victimInfo = other, info
			}
		}
		abortConn(victim)
		delete(p.byConn, victim)
	}
	p.byConn[c] = added
	return context.WithValue(ctx, connInfoKey{}, added)
}

// setState keeps the state of a connection. It is http.Server's ConnState.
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

// markAuthenticated keeps the place of a connection whose client has said who it is.
func (p *connTable) markAuthenticated(info *connInfo, tenant string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	all, ofTenant := 0, 0
	for _, other := range p.byConn {
		if other.protected {
			if all++; other.tenant == tenant {
				ofTenant++
			}
		}
	}
	if !info.protected && all < maxProtectedConns && ofTenant < maxProtectedConnsPerTenant {
		info.protected, info.tenant = true, tenant
	}
}

// closeUnused ends connections that have not begun a request: Shutdown would wait 5 s for one (Go 1.26).
func (p *connTable) closeUnused() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c, info := range p.byConn {
		if info.state == http.StateNew {
			abortConn(c)
		}
	}
}

// abortConn ends a connection without a word, for which TLS would wait.
func abortConn(c net.Conn) {
	if secure, ok := c.(*tls.Conn); ok {
		c = secure.NetConn()
	}
	c.Close()
}

// isOwnerOrRoot reports whether the other end of a socket belongs to the user of this process, or to root.
func isOwnerOrRoot(c *net.UnixConn) bool {
	raw, err := c.SyscallConn()
	if err != nil {
		return false
	}
	var peer *unix.Ucred
	controlled := raw.Control(func(fd uintptr) {
		peer, err = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED)
	})
	return controlled == nil && err == nil && (peer.Uid == 0 || int(peer.Uid) == os.Geteuid())
}

// MaxSocketPathBytes is how long the path of a unix socket can be.
const MaxSocketPathBytes = 107

// listenSocket makes the socket, in the place of one that nobody serves any more.
func listenSocket(path string) (net.Listener, error) {
	wrap := func(err error) error {
		if errno, ok := errors.AsType[syscall.Errno](err); ok {
			err = errno
		}
		return fmt.Errorf("the admin socket %q cannot be made: %w; "+
			"set admin_socket to a path in a directory that this user can write", path, err)
	}
	if info, err := os.Lstat(path); err == nil {
		if info.Mode().Type() != fs.ModeSocket {
			return nil, wrap(errors.New("something else is there"))
		}
		if c, err := net.Dial("unix", path); err == nil {
			c.Close()
			return nil, wrap(errors.New("another process serves it"))
		}
		if err := os.Remove(path); err != nil {
			return nil, wrap(err)
		}
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		return nil, wrap(err)
	}
	if err := os.Chmod(path, 0o600); err != nil { // until then isOwnerOrRoot decides alone
		l.Close()
		return nil, wrap(err)
	}
	return l, nil
}
