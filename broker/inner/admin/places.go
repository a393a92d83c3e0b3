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

// places are the connections of the listener. When all are taken, the oldest goes that has shown no valid token, or
// else the oldest that is idle. Tokens keep at most maxKnown places, so nobody can silence the listener by holding
// connections.
type places struct {
	mu  sync.Mutex
	all map[net.Conn]*place
	n   uint64 // connections so far
}

// A place is one connection. Its fields are guarded by places.mu, but for local, which does not change.
type place struct {
	born   uint64
	state  http.ConnState
	known  bool   // somebody was identified on it
	tenant string // of that one
	local  bool   // it came by the socket, from its owner or root
}

// Bounds on the places that tokens keep. A connection beyond them is served, and goes as early as that of a stranger.
const (
	maxKnown         = maxConnections * 3 / 4
	maxKnownOfTenant = maxKnown / 2
)

type placeKey struct{}

// take gives a new connection its place. It is http.Server's ConnContext.
func (p *places) take(ctx context.Context, c net.Conn) context.Context {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.n++
	mine := &place{born: p.n}
	if socket, ok := c.(*net.UnixConn); ok {
		if mine.local = ownPeer(socket); !mine.local {
			c.Close()
		}
		mine.known = true
	}
	if len(p.all) >= maxConnections {
		leaver := c // when the socket has all the other places
		var worst *place
		for other, its := range p.all {
			if (!its.known || its.state == http.StateIdle) &&
				(worst == nil || !its.known && worst.known || its.known == worst.known && its.born < worst.born) {
				leaver, worst = other, its
			}
		}
		hangUp(leaver)
		delete(p.all, leaver)
	}
	p.all[c] = mine
	return context.WithValue(ctx, placeKey{}, mine)
}

// note keeps the state of a connection. It is http.Server's ConnState.
func (p *places) note(c net.Conn, state http.ConnState) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if its := p.all[c]; its != nil {
		its.state = state
	}
	if state == http.StateClosed {
		delete(p.all, c)
	}
}

// know keeps the place of a connection whose client has said who it is.
func (p *places) know(its *place, tenant string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	all, ofTenant := 0, 0
	for _, other := range p.all {
		if other.known {
			if all++; other.tenant == tenant {
				ofTenant++
			}
		}
	}
	if !its.known && all < maxKnown && ofTenant < maxKnownOfTenant {
		its.known, its.tenant = true, tenant
	}
}

// endSilent ends connections that have not begun a request: Shutdown would wait 5 s for one (Go 1.26).
func (p *places) endSilent() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c, its := range p.all {
		if its.state == http.StateNew {
			hangUp(c)
		}
	}
}

// hangUp ends a connection without a word, for which TLS would wait.
func hangUp(c net.Conn) {
	if secure, ok := c.(*tls.Conn); ok {
		c = secure.NetConn()
	}
	c.Close()
}

// ownPeer reports whether the other end of a socket belongs to the user of this process, or to root.
func ownPeer(c *net.UnixConn) bool {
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

// MaxSocketPath is how long the path of a unix socket can be.
const MaxSocketPath = 107

// listenSocket makes the socket, in the place of one that nobody serves any more.
func listenSocket(path string) (net.Listener, error) {
	bad := func(err error) error {
		if errno, ok := errors.AsType[syscall.Errno](err); ok {
			err = errno
		}
		return fmt.Errorf("the admin socket %q cannot be made: %w; "+
			"set admin_socket to a path in a directory that this user can write", path, err)
	}
	if info, err := os.Lstat(path); err == nil {
		if info.Mode().Type() != fs.ModeSocket {
			return nil, bad(errors.New("something else is there"))
		}
		if c, err := net.Dial("unix", path); err == nil {
			c.Close()
			return nil, bad(errors.New("another process serves it"))
		}
		if err := os.Remove(path); err != nil {
			return nil, bad(err)
		}
	}
	l, err := net.Listen("unix", path)
	if err != nil {
		return nil, bad(err)
	}
	if err := os.Chmod(path, 0o600); err != nil { // until then ownPeer decides alone
		l.Close()
		return nil, bad(err)
	}
	return l, nil
}
