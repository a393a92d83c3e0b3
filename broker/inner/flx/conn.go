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
	id        uint64 // from 1
	transport *netio.Conn
	core      core.ID    // whose socket accepted it
	loop      *core.Loop // of core
	coreState *coreState // of core

	requestRate        flow.RequestRateLimiter // of what is no publish
	reconnectScheduled atomic.Bool             // see renew
	authMu             sync.Mutex              // held while what its client shows is verified
	authFailures       int                     // tokens that were refused; guarded by identifying

	ingressBytes     *flow.Budget  // publish bytes in chunks of this connection
	pendingResponses *flow.Budget  // its requests to clients that serve, until their answers are written
	settleRanges     *flow.Budget  // its settle ranges that wait for their shards
	preauthSlots     chan struct{} // one place per unauthenticated stream that is read

	shardWaits *flow.Budget // waits of its consumers and polls for records

	mu                   sync.Mutex
	streams              map[*clientStream]struct{}  // every stream with a reader; guarded by mu
	draining             bool                        // streams finish what they hold; guarded by mu
	drainDone            chan struct{}               // closed when draining and no stream that had authenticated is left
	drainDoneClosed      bool                        // quiet is closed; guarded by mu
	subscriptions        int                         // open ones; guarded by mu
	subscriptionAccounts map[uint64]*service.Account // by their ids, whose they are; guarded by mu
	lastSubscriptionID   uint64                      // guarded by mu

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
		server:               s,
		id:                   s.counters.lastConnID.Add(1),
		transport:            transport,
		core:                 id,
		loop:                 s.group.Loop(id),
		coreState:            s.cores[id],
		ingressBytes:         flow.NewBudget(s.limits.Load().ConnectionBytes),
		pendingResponses:     flow.NewBudget(int64(s.limits.Load().PendingRequests)),
		settleRanges:         flow.NewBudget(maxPendingRangesPerConn),
		preauthSlots:         make(chan struct{}, s.limits.Load().PreauthStreams),
		streams:              make(map[*clientStream]struct{}),
		subscriptionAccounts: make(map[uint64]*service.Account),
		drainDone:            make(chan struct{}),

		shardWaits: flow.NewBudget(maxShardWaitsPerConn),
	}
	s.addConn(c)
	defer s.removeConn(c)
	transport.AcceptStreams(func(recv netio.ReceiveStream, send netio.SendStream) bool {
		if !c.acquirePreauthSlot() {
			return false
		}
		c.startStream(newClientStream(c, recv, send))
		return true
	})
	c.goroutines.Wait()
}

// tryReserveBoth reserves n from a connection's budget and from the broker's, or from neither.
func tryReserveBoth(conn, broker *flow.Budget, n int64) bool {
	if !conn.TryReserve(n) {
		return false
	}
	if !broker.TryReserve(n) {
		conn.Release(n)
		return false
	}
	return true
}

// acquirePreauthSlot waits for a place among the unauthenticated streams, which the stream's reader gives back. It is the accept
// loop that waits, so that a thousand streams of a peer that shows no token are not a thousand goroutines. False means
// that the connection has ended.
func (c *conn) acquirePreauthSlot() bool {
	select {
	case c.preauthSlots <- struct{}{}:
		return true
	case <-c.transport.Context().Done():
		return false
	}
}

// startStream reads a new stream in a goroutine of its own. While the broker drains, its auth is refused.
func (c *conn) startStream(st *clientStream) {
	c.mu.Lock()
	c.streams[st] = struct{}{}
	draining := c.draining
	c.mu.Unlock()
	if draining {
		st.drain()
	}
	c.server.counters.streams.Add(1)
	c.goroutines.Go(func() {
		st.serve()
		c.mu.Lock()
		delete(c.streams, st)
		c.checkDrainDoneLocked()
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
	c.checkDrainDoneLocked()
}

// checkDrainDoneLocked notes when a draining connection owes nothing more. The caller holds mu.
func (c *conn) checkDrainDoneLocked() {
	if !c.draining || c.drainDoneClosed {
		return
	}
	for st := range c.streams {
		if st.authenticated.Load() {
			return
		}
	}
	c.drainDoneClosed = true
	close(c.drainDone)
}

var (
	errSubscriptionLimit = errors.New("too many subscriptions on this connection")
	errSubscriptionID    = errors.New("subscription id is in use on this connection")
)

// reserveSubscription takes a place and an id for a subscription, which its tenant has counted. want 0 lets the broker
// choose the id.
func (c *conn) reserveSubscription(requestedID uint64, hasID bool, account *service.Account) (uint64, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.subscriptions >= c.server.limits.Load().Subscriptions {
		return 0, errSubscriptionLimit
	}
	id := requestedID
	if !hasID {
		for {
			c.lastSubscriptionID++
			id = c.lastSubscriptionID
			if _, taken := c.subscriptionAccounts[id]; !taken {
				break
			}
		}
	} else if _, taken := c.subscriptionAccounts[id]; taken {
		return 0, errSubscriptionID
	}
	c.subscriptionAccounts[id] = account
	c.subscriptions++
	c.server.counters.subscriptions.Add(1)
	return id, nil
}

func (c *conn) releaseSubscription(id uint64) {
	c.mu.Lock()
	c.subscriptionAccounts[id].ReleaseSubscription()
	delete(c.subscriptionAccounts, id)
	c.subscriptions--
	c.mu.Unlock()
	c.server.counters.subscriptions.Add(-1)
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
	quiet := c.drainDone
	for pause := time.NewTimer(linger); ; pause.Reset(linger) {
		select {
		case <-quiet:
			quiet = nil // then one linger more
			continue
		case <-pause.C:
			if quiet != nil && c.hasPendingWork(ctx) {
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

// hasPendingWork reports whether a publish or a request of the connection is still on its way.
func (c *conn) hasPendingWork(ctx context.Context) bool {
	c.mu.Lock()
	streams := make([]*clientStream, 0, len(c.streams))
	for st := range c.streams {
		streams = append(streams, st)
	}
	c.mu.Unlock()
	result := make(chan bool, 1)
	err := c.loop.PostOffCore(core.Func(func(*core.Loop) {
		result <- slices.ContainsFunc(streams, func(st *clientStream) bool {
			w := &st.writer
			// A client that confirms the end is waited for, unless answers are held up because it does not read.
			return w.oldest != nil || st.outbox.unackedWindow.InFlight() > 0 || st.pending.keepsStreamOpen() || st.confirmsClose() && w.readerDone == w.closed
		})
	}))
	if err != nil {
		return false
	}
	select {
	case busy := <-result:
		return busy
	case <-ctx.Done():
		return false
	}
}

// warn writes a rate-limited log line about the connection's client.
func (c *conn) warn(cause netio.LogCause, format string, args ...any) {
	c.server.listener.PeerLog().Warn(cause, c.transport.RemoteAddr(), format, args...)
}

// reconnectDelay is how long a connection goes on after the first refusal for an identity that has ended: time for what is
// on its way to be answered, and less than clients go on trying.
const reconnectDelay = time.Second

// scheduleReconnect closes the connection after reconnectDelay, as a broker does that drains. Clients keep their streams for as long as
// these live, however often one refuses them. It is called by the readers of streams and by Server.reauthorizeLoop.
func (c *conn) scheduleReconnect() {
	if c.reconnectScheduled.Swap(true) {
		return
	}
	ctx, due := c.transport.Context(), make(chan struct{})
	err := c.loop.PostOffCore(core.Func(func(l *core.Loop) {
		l.Arm(new(core.Timer), reconnectDelay, func(*core.Loop) { close(due) })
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
