package flx

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/inner/service"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// A conn is one client connection. It belongs to the core whose socket accepted it, and lives until the connection
// ends and every goroutine of its streams has returned.
type conn struct {
	server    *Server
	number    uint64 // from 1
	transport *netio.Conn
	core      core.ID    // whose socket accepted it
	loop      *core.Loop // of core
	coreState *coreState // of core

	requests    flow.RequestRate // of what is no publish
	renewing    atomic.Bool      // see renew
	identifying sync.Mutex       // held while what its client shows is verified
	strangers   int              // tokens that were refused; guarded by identifying

	bytes   *flow.Budget  // publish bytes in chunks of this connection
	calls   *flow.Budget  // its requests to clients that serve, until their answers are written
	settles *flow.Budget  // its settle ranges that wait for their shards
	preauth chan struct{} // one place per unauthenticated stream that is read

	shardWaits *flow.Budget // waits of its consumers and polls for records

	mu            sync.Mutex
	streams       map[*clientStream]struct{}  // every stream with a reader; guarded by mu
	draining      bool                        // streams finish what they hold; guarded by mu
	quiet         chan struct{}               // closed when draining and no stream that had authenticated is left
	isQuiet       bool                        // quiet is closed; guarded by mu
	subscriptions int                         // open ones; guarded by mu
	ids           map[uint64]*service.Account // by their ids, whose they are; guarded by mu
	nextID        uint64                      // guarded by mu

	goroutines sync.WaitGroup // readers, event writers, blocked answers
}

// connHandler implements netio.Handler for a Server.
type connHandler struct{ server *Server }

// CloseMessage encodes the goodbye frame that ends a TCP connection.
func (connHandler) CloseMessage(code netio.CloseCode, reason string) []byte {
	return wire.AppendMessage(nil, &wire.Goodbye{CloseCode: uint64(code), Message: reason})
}

// ServeConn starts a reader for each stream of the connection, and returns when all have finished.
func (h connHandler) ServeConn(transport *netio.Conn) {
	s, id := h.server, transport.Core()
	c := &conn{
		server:    s,
		number:    s.counts.connNumber.Add(1),
		transport: transport,
		core:      id,
		loop:      s.group.Loop(id),
		coreState: s.cores[id],
		bytes:     flow.NewBudget(s.limits.Load().ConnectionBytes),
		calls:     flow.NewBudget(int64(s.limits.Load().Calls)),
		settles:   flow.NewBudget(maxPendingRangesPerConn),
		preauth:   make(chan struct{}, s.limits.Load().PreauthStreams),
		streams:   make(map[*clientStream]struct{}),
		ids:       make(map[uint64]*service.Account),
		quiet:     make(chan struct{}),

		shardWaits: flow.NewBudget(maxShardWaitsPerConn),
	}
	s.add(c)
	defer s.remove(c)
	transport.AcceptStreams(func(recv netio.ReceiveStream, send netio.SendStream) bool {
		if !c.admit() {
			return false
		}
		c.start(newClientStream(c, recv, send))
		return true
	})
	c.goroutines.Wait()
}

// tryBoth reserves n from a connection's budget and from the broker's, or from neither.
func tryBoth(conn, broker *flow.Budget, n int64) bool {
	if !conn.Try(n) {
		return false
	}
	if !broker.Try(n) {
		conn.Release(n)
		return false
	}
	return true
}

// admit waits for a place among the unauthenticated streams, which the stream's reader gives back. It is the accept
// loop that waits, so that a thousand streams of a peer that shows no token are not a thousand goroutines. False means
// that the connection has ended.
func (c *conn) admit() bool {
	select {
	case c.preauth <- struct{}{}:
		return true
	case <-c.transport.Context().Done():
		return false
	}
}

// start reads a new stream in a goroutine of its own. While the broker drains, its auth is refused.
func (c *conn) start(st *clientStream) {
	c.mu.Lock()
	c.streams[st] = struct{}{}
	draining := c.draining
	c.mu.Unlock()
	if draining {
		st.drain()
	}
	c.server.counts.streams.Add(1)
	c.goroutines.Go(func() {
		st.read()
		c.mu.Lock()
		delete(c.streams, st)
		c.settleQuiet()
		c.mu.Unlock()
	})
}

// drain makes every stream finish what it has accepted and refuses new ones.
func (c *conn) drain() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.draining = true
	for st := range c.streams {
		st.drain()
	}
	c.settleQuiet()
}

// settleQuiet notes when a draining connection owes nothing more. The caller holds mu.
func (c *conn) settleQuiet() {
	if !c.draining || c.isQuiet {
		return
	}
	for st := range c.streams {
		if st.authenticated.Load() {
			return
		}
	}
	c.isQuiet = true
	close(c.quiet)
}

var (
	errSubscriptionLimit = errors.New("too many subscriptions on this connection")
	errSubscriptionID    = errors.New("subscription id is in use on this connection")
)

// reserveSubscription takes a place and an id for a subscription, which its tenant has counted. want 0 lets the broker
// choose the id.
func (c *conn) reserveSubscription(want uint64, given bool, of *service.Account) (uint64, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.subscriptions >= c.server.limits.Load().Subscriptions {
		return 0, errSubscriptionLimit
	}
	id := want
	if !given {
		for {
			c.nextID++
			id = c.nextID
			if _, taken := c.ids[id]; !taken {
				break
			}
		}
	} else if _, taken := c.ids[id]; taken {
		return 0, errSubscriptionID
	}
	c.ids[id] = of
	c.subscriptions++
	c.server.counts.subscriptions.Add(1)
	return id, nil
}

func (c *conn) releaseSubscription(id uint64) {
	c.mu.Lock()
	c.ids[id].ReleaseSubscription()
	delete(c.ids, id)
	c.subscriptions--
	c.mu.Unlock()
	c.server.counts.subscriptions.Add(-1)
}

// postTo runs t on the loop of core to. It goes through the inbox of the connection's core, so that every inbox has the
// goroutines of one core as its producers and every other crossing is a ring's.
func (c *conn) postTo(to core.ID, t core.Task) error {
	if to == c.core {
		return c.loop.PostOffCore(t)
	}
	return c.loop.PostOffCore(core.Func(func(l *core.Loop) { l.Send(to, t) }))
}

// shutdown makes every stream finish what it has accepted, gives the peer a moment to read what was written, and
// closes the connection. CloseWithError throws away what is written and not yet sent, hence the moment. A peer that
// does not read its answers gets no more than that; publishes that wait for their shard get all the time ctx has.
func (c *conn) shutdown(ctx context.Context, linger time.Duration) {
	c.drain()
	quiet := c.quiet
	for pause := time.NewTimer(linger); ; pause.Reset(linger) {
		select {
		case <-quiet:
			quiet = nil // then one linger more
			continue
		case <-pause.C:
			if quiet != nil && c.busy(ctx) {
				continue
			}
		case <-c.transport.Context().Done():
		case <-ctx.Done():
		}
		pause.Stop()
		break
	}
	c.transport.Close(netio.CloseShutdown, "broker shutting down")
}

// busy reports whether a publish or a request of the connection is still on its way.
func (c *conn) busy(ctx context.Context) bool {
	c.mu.Lock()
	streams := make([]*clientStream, 0, len(c.streams))
	for st := range c.streams {
		streams = append(streams, st)
	}
	c.mu.Unlock()
	answer := make(chan bool, 1)
	err := c.loop.PostOffCore(core.Func(func(*core.Loop) {
		answer <- slices.ContainsFunc(streams, func(st *clientStream) bool {
			a := &st.writer
			// A client that confirms the end is waited for, unless answers are held up because it does not read.
			return a.oldest != nil || st.outbox.unackedWindow.Used() > 0 || st.pending.keepsStreamOpen() || st.confirms() && a.readerDone == a.over
		})
	}))
	if err != nil {
		return false
	}
	select {
	case busy := <-answer:
		return busy
	case <-ctx.Done():
		return false
	}
}

// warn writes a rate-limited log line about the connection's client.
func (c *conn) warn(cause netio.LogCause, format string, args ...any) {
	c.server.listener.PeerLog().Warn(cause, c.transport.RemoteAddr(), format, args...)
}

// renewAfter is how long a connection goes on after the first refusal for an identity that has ended: time for what is
// on its way to be answered, and less than clients go on trying.
const renewAfter = time.Second

// renew closes the connection after renewAfter, as a broker does that drains. Clients keep their streams for as long as
// these live, however often one refuses them. It is called by the readers of streams and by Server.judge.
func (c *conn) renew() {
	if c.renewing.Swap(true) {
		return
	}
	ctx, due := c.transport.Context(), make(chan struct{})
	err := c.loop.PostOffCore(core.Func(func(l *core.Loop) {
		l.Arm(new(core.Timer), renewAfter, func(*core.Loop) { close(due) })
	}))
	if err != nil {
		return // the broker ends
	}
	c.server.goroutines.Go(func() {
		select {
		case <-due:
			ctx, cancel := context.WithTimeout(ctx, c.server.limits.Load().AckWait) // a shard may wait for its disk for ever
			defer cancel()
			c.shutdown(ctx, c.server.config.DrainLinger)
		case <-ctx.Done():
		}
	})
}
