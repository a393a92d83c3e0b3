package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"sync"
	"syscall"

	"felix/affinity/platform"
	"felix/broker/internal/admin/web"
	"felix/netio/flow"
	"felix/netio/localpeer"
)

// maxSilentConns limits the connections that have not sent the headers of a request yet. They are
// cheap, and a high limit gives a legitimate client time to send its request during a flood.
const maxSilentConns = 512

// A connTable tracks the open connections. It limits them to maxSilentConns before their first
// request, and to maxConnections afterwards. At either limit, a further connection evicts a connection
// of the party that has the most; see flow.PendingConns and chooseVictim. No client can therefore lock
// others out by holding connections open.
type connTable struct {
	// silent holds the connections before their first request. Its OnEvict, which must be set, is also
	// called for the other unauthenticated connections that are evicted.
	silent flow.PendingConns
	limit  int              // replaces maxConnections unless it is 0
	guard  *localpeer.Guard // see Config.LocalGuard

	mu            sync.Mutex
	byConn        map[net.Conn]*connInfo
	admittedCount int    // connections in byConn that have sent a request
	acceptedCount uint64 // total number of connections accepted
}

// A connInfo is the state of one connection. connTable.mu guards the fields from silent on. The other fields
// are immutable.
type connInfo struct {
	conn net.Conn
	id   uint64 // random
	// cancel ends the connection's request. Closing conn is not enough, because net/http stops
	// watching a connection once the client has sent the start of its next request.
	cancel context.CancelFunc
	source netip.Addr // see sourceOf
	// acceptOrder numbers the connections in the order in which they were accepted.
	acceptOrder   uint64
	viaUnixSocket bool // root or the broker's user connected through the Unix socket

	silent *flow.PendingConn // nil once the connection has sent a request
	state  http.ConnState
	owner  string // see web.Caller.Owner; web.AnonymousOwner until the connection authenticates

	tenant, principal, userAgent string // of the latest authenticated request
}

// abort closes the connection and ends its request.
func (c *connInfo) abort() {
	web.AbortConn(c.conn)
	c.cancel()
}

// reservedAnonymousConns is the number of unauthenticated connections that do not make way for other
// connections. Every connection begins unauthenticated, and health probes stay so.
const reservedAnonymousConns = maxConnections / 4

// connInfoContextKey is the context key for a connection's *connInfo.
type connInfoContextKey struct{}

// add registers a new connection, and evicts a silent connection at maxSilentConns. It closes a Unix
// socket connection from any user other than root and the broker's own. It is the http.Server's
// ConnContext hook.
func (p *connTable) add(ctx context.Context, c net.Conn) context.Context {
	if counted, ok := c.(*countingConn); ok { // A listener on loopback has no TLS.
		ctx = p.guard.CheckTCP(ctx, counted.TCPConn)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.acceptedCount++
	ctx, cancel := context.WithCancel(ctx)
	added := &connInfo{conn: c, id: rand.Uint64(), cancel: cancel, acceptOrder: p.acceptedCount}
	added.source = sourceOf(c.RemoteAddr().String())
	if socket, ok := c.(*net.UnixConn); ok {
		added.viaUnixSocket = isOwnerOrRoot(socket)
		if !added.viaUnixSocket {
			c.Close()
		}
		added.owner = web.OperatorOwner
	}
	added.silent, _ = p.silent.Add(added.source, 0, 0, maxSilentConns, maxSilentConns)
	added.silent.SetCloser(func() { web.AbortConn(c) })
	p.byConn[c] = added
	return context.WithValue(ctx, connInfoContextKey{}, added)
}

// sourceOf returns the key under which limits count the client at remoteAddr, or the zero Addr for the Unix socket.
func sourceOf(remoteAddr string) netip.Addr {
	addr, err := netip.ParseAddrPort(remoteAddr)
	if err != nil {
		return netip.Addr{}
	}
	return flow.SourceKey(addr.Addr())
}

// admit is called for each request. It makes the first request of a connection count towards
// maxConnections, and evicts a connection if necessary.
func (p *connTable) admit(c *connInfo) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if c.silent == nil || p.byConn[c.conn] == nil {
		return
	}
	var victim *connInfo
	if p.admittedCount >= cmp.Or(p.limit, maxConnections) {
		victim = cmp.Or(p.chooseVictim(), c)
	}
	c.silent.Remove()
	c.silent = nil
	p.admittedCount++
	if victim == nil {
		return
	}
	victim.abort()
	p.removeLocked(victim)
	if victim.owner == web.AnonymousOwner {
		p.silent.OnEvict(victim.source)
	}
}

func (p *connTable) removeLocked(c *connInfo) {
	delete(p.byConn, c.conn)
	if c.silent != nil {
		c.silent.Remove()
	} else {
		p.admittedCount--
	}
}

// chooseVictim returns the connection to evict, or nil if all connections are active on the Unix
// socket. If more than reservedAnonymousConns are unauthenticated, the victim is the oldest of these from
// the source that has the most of them. Otherwise it belongs to the owner with the most connections, and
// is that owner's oldest idle connection or, if none is idle, its oldest connection.
func (p *connTable) chooseVictim() *connInfo {
	var anonymous, authenticated []*connInfo
	bySource, byOwner := make(map[netip.Addr]int), make(map[string]int)
	for _, c := range p.byConn {
		if c.owner == web.AnonymousOwner {
			bySource[c.source]++
		}
		switch {
		case c.silent != nil:
		case c.owner == web.AnonymousOwner:
			anonymous = append(anonymous, c)
		case !c.viaUnixSocket || c.state == http.StateIdle:
			authenticated = append(authenticated, c)
			byOwner[c.owner]++
		}
	}
	switch {
	case len(anonymous) <= reservedAnonymousConns && len(authenticated) > 0:
		return slices.MinFunc(authenticated, func(a, b *connInfo) int {
			return cmp.Or(byOwner[b.owner]-byOwner[a.owner], a.activity()-b.activity(), cmp.Compare(a.acceptOrder, b.acceptOrder))
		})
	case len(anonymous) > 0:
		return slices.MinFunc(anonymous, func(a, b *connInfo) int {
			return cmp.Or(bySource[b.source]-bySource[a.source], cmp.Compare(a.acceptOrder, b.acceptOrder))
		})
	}
	return nil
}

// recordEviction reports an evicted connection to the health rules.
func (s *Server) recordEviction(addr netip.Addr) {
	if addr.IsValid() && s.active.Load() {
		s.config.Service.RecordEviction("admin", addr)
	}
}

// activity returns 0 for an idle connection and 1 for any other connection.
func (c *connInfo) activity() int {
	if c.state == http.StateIdle {
		return 0
	}
	return 1
}

// setState records a connection's state and forgets a closed connection. It is the http.Server's
// ConnState hook.
func (p *connTable) setState(c net.Conn, state http.ConnState) {
	p.mu.Lock()
	defer p.mu.Unlock()
	info := p.byConn[c]
	if info == nil {
		return
	}
	info.state = state
	if state == http.StateClosed {
		p.removeLocked(info)
	}
}

// setOwner attributes a connection to the owner of its latest credential.
func (p *connTable) setOwner(info *connInfo, owner string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	info.owner = owner
}

// setCaller is like setOwner, and also records the caller for Server.Connections.
func (p *connTable) setCaller(info *connInfo, caller *web.Caller, userAgent string) {
	owner := caller.Owner()
	p.mu.Lock()
	defer p.mu.Unlock()
	info.owner = owner
	if owner != web.AnonymousOwner {
		info.tenant, info.principal, info.userAgent = caller.Tenant, caller.Principal, userAgent
	}
}

// closeUnused closes the connections that have not started a request. In Go 1.27, Shutdown would
// wait 5 s for them.
func (p *connTable) closeUnused() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c, info := range p.byConn {
		if info.state == http.StateNew {
			web.AbortConn(c)
		}
	}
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
