package flx

import (
	"context"
	"crypto/sha256"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/wire"
)

// A conn is one client connection. It belongs to the core whose socket accepted it, and lives until the connection
// ends and every goroutine of its streams has returned.
type conn struct {
	server    *Server
	id        uint64 // unique within the server, starting at 1
	transport *netio.Conn
	core      core.ID    // the core whose socket accepted the connection
	loop      *core.Loop // that core's event loop
	coreState *coreState // the server's state on that core

	requestRateLimiter flow.RequestRateLimiter // enforces Limits.RequestsPerSecond
	reconnectScheduled atomic.Bool             // see scheduleReconnect
	authMu             sync.Mutex              // held while credentials are verified
	authFailures       int                     // number of rejected tokens; guarded by authMu
	acceptedTokenHash  [sha256.Size]byte       // of the latest accepted token; guarded by authMu

	pendingResponseBudget *flow.Budget // enforces Limits.PendingRequests

	mu                   sync.Mutex
	streams              map[*clientStream]struct{}        // every stream with a reader; guarded by mu
	preauthStreamCount   int                               // streams whose auth message is being read; guarded by mu
	waitingStreams       []waitingStream                   // streams that wait for a reader, oldest first; guarded by mu
	draining             bool                              // no new requests are accepted; guarded by mu
	drainDone            chan struct{}                     // closed when draining and no authenticated stream is left
	drainDoneClosed      bool                              // guarded by mu
	subscriptionCount    int                               // number of open subscriptions; guarded by mu
	subscriptionAccounts map[uint64]*service.Account       // the tenant's account by subscription ID; guarded by mu
	lastSubscriptionID   uint64                            // guarded by mu
	shares               map[*quota.Tenant]*service.Shares // guarded by mu

	pollerExpiries map[groupMember]time.Time // when each poller stops being a member; guarded by mu

	lastEndedReader atomic.Pointer[endedReader] // nil if the connection has had no subscription, watch or consumer

	goroutines sync.WaitGroup // stream readers, event writers and background writes
}

// CloseMessage encodes the goodbye frame that ends a TCP connection.
func (*Server) CloseMessage(code netio.CloseCode, reason string) []byte {
	return wire.AppendMessage(nil, &wire.Goodbye{CloseCode: uint64(code), Message: reason})
}

// ServeConn starts a reader for each stream of the connection, and returns when all have finished.
func (s *Server) ServeConn(transport *netio.Conn) {
	id := transport.Core()
	c := &conn{
		server:                s,
		id:                    s.counters.lastConnID.Add(1),
		transport:             transport,
		core:                  id,
		loop:                  s.coreGroup.Loop(id),
		coreState:             s.cores[id],
		pendingResponseBudget: flow.NewBudget(int64(s.service.Limits().PendingRequests)),
		streams:               make(map[*clientStream]struct{}),
		subscriptionAccounts:  make(map[uint64]*service.Account),
		drainDone:             make(chan struct{}),
		shares:                make(map[*quota.Tenant]*service.Shares),
	}
	s.addConn(c)
	defer s.removeConn(c)
	transport.AcceptStreams(func(recv netio.ReceiveStream, send netio.SendStream) bool {
		c.acceptStream(recv, send)
		return true
	})
	c.goroutines.Wait()
	c.logReaderTimeout()
}

// An endedReader describes a subscription, cache watch or consumer that has ended.
type endedReader struct {
	clientName string
	source     string // the stream, cache or group that it was reading
}

// recordEndedReader keeps a description of a reader of s for logReaderTimeout. group is empty except for a consumer.
// QUIC ends streams before it reveals why their connection has ended, so the reader cannot log a timeout itself.
func (st *clientStream) recordEndedReader(s *shard.Stream, group string) {
	source := s.Config.Kind.Noun() + " " + s.Config.Tenant + "/" + s.Config.Namespace + "/" + s.Config.Name
	if group != "" {
		source = "group " + group + " of " + source
	}
	st.conn.lastEndedReader.Store(&endedReader{clientName: st.session.ClientName, source: source})
}

// logReaderTimeout logs that the connection of a reader has timed out. Other timeouts are not logged, because they
// follow every QUIC client that exits without closing its connection.
func (c *conn) logReaderTimeout() {
	if _, isQUIC := c.transport.Transport.(netio.StreamOpener); isQUIC {
		<-c.transport.Context().Done() // The connection has ended, and its context follows at once.
	}
	if r := c.lastEndedReader.Load(); r != nil && c.transport.TimedOut() {
		c.warn(netio.LogUnresponsive, "%s was reading %s; check whether its process is suspended or its network is down",
			r.clientName, r.source)
	}
}

// maxPreauthStreams limits how many unauthenticated client streams of a connection are read concurrently.
const maxPreauthStreams = 16

// maxStreamsWaitingUnauthenticated limits the streams that wait for a reader on a connection that has
// not authenticated. One QUIC packet can open all streams and so allocate more than 1 MiB, which is too
// fast for the evictor. The limit leaves room for a client that opens many streams at once.
const maxStreamsWaitingUnauthenticated = 256

// A waitingStream is a stream that the client has opened and that has no reader yet.
type waitingStream struct {
	recv netio.ReceiveStream
	send netio.SendStream
}

// acceptStream starts the reader of a new stream. If the connection already has
// maxPreauthStreams unauthenticated streams, the stream waits without a goroutine. The transport
// limits the number of such streams, and has already allocated them, so they are charged.
func (c *conn) acceptStream(recv netio.ReceiveStream, send netio.SendStream) {
	c.transport.AddFixedBytes(waitingStreamBytes)
	c.mu.Lock()
	if c.preauthStreamCount >= maxPreauthStreams {
		c.waitingStreams = append(c.waitingStreams, waitingStream{recv, send})
		waitingCount := len(c.waitingStreams)
		c.mu.Unlock()
		if waitingCount > maxStreamsWaitingUnauthenticated && !c.transport.Authenticated() {
			c.transport.EvictUnauthenticated("too many streams before authentication")
		}
		return
	}
	c.preauthStreamCount++
	c.mu.Unlock()
	c.transport.AddFixedBytes(clientStreamBytes - waitingStreamBytes)
	c.startStream(newClientStream(c, recv, send))
}

// releasePreauthSlot is called by a stream's reader after the auth message. It passes the stream's
// slot to the oldest waiting stream, unless the connection has ended.
func (c *conn) releasePreauthSlot() {
	c.mu.Lock()
	if len(c.waitingStreams) == 0 || c.transport.Context().Err() != nil {
		c.preauthStreamCount--
		c.waitingStreams = nil
		c.mu.Unlock()
		c.transport.AddFixedBytes(-clientStreamBytes)
		return
	}
	next := c.waitingStreams[0]
	c.waitingStreams[0] = waitingStream{}
	c.waitingStreams = c.waitingStreams[1:]
	c.mu.Unlock()
	c.transport.AddFixedBytes(-waitingStreamBytes)
	c.startStream(newClientStream(c, next.recv, next.send))
}

// startStream starts the reader goroutine of a new stream. If the connection is draining, the
// stream's auth message is rejected.
func (c *conn) startStream(st *clientStream) {
	c.mu.Lock()
	c.streams[st] = struct{}{}
	draining := c.draining
	c.mu.Unlock()
	if draining {
		st.drain()
	}
	c.server.counters.openStreams.Add(1)
	c.goroutines.Go(func() {
		st.serve()
		c.mu.Lock()
		delete(c.streams, st)
		c.checkDrainDoneLocked()
		c.mu.Unlock()
	})
}

// drain makes every stream finish the requests that it has accepted, and rejects new streams.
func (c *conn) drain() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.draining = true
	for st := range c.streams {
		st.drain()
	}
	c.checkDrainDoneLocked()
}

// checkDrainDoneLocked closes drainDone if the connection is draining and has no authenticated
// stream left. The caller holds mu.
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
	errSubscriptionLimit   = errors.New("too many subscriptions on this connection")
	errSubscriptionIDInUse = errors.New("subscription id is in use on this connection")
)

// reserveSubscription registers a subscription under requestedID, or under an unused ID if hasRequestID is
// false, and returns the ID. The caller has already charged the subscription to account, and
// releaseSubscription undoes that charge.
func (c *conn) reserveSubscription(requestedID uint64, hasID bool, account *service.Account) (uint64, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.subscriptionCount >= c.server.service.Limits().Subscriptions {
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
		return 0, errSubscriptionIDInUse
	}
	c.subscriptionAccounts[id] = account
	c.subscriptionCount++
	c.server.counters.openSubscriptions.Add(1)
	return id, nil
}

func (c *conn) releaseSubscription(id uint64) {
	c.mu.Lock()
	c.subscriptionAccounts[id].ReleaseSubscription()
	delete(c.subscriptionAccounts, id)
	c.subscriptionCount--
	c.mu.Unlock()
	c.server.counters.openSubscriptions.Add(-1)
}

// postToCore runs t on the loop of core to. The task passes through the inbox of the connection's core,
// so that each inbox is fed only by the goroutines of its own core and all traffic between cores
// uses the rings.
func (c *conn) postToCore(to core.ID, t core.Task) error {
	if to == c.core {
		return c.loop.PostOffCore(t)
	}
	return c.loop.PostOffCore(core.Func(func(l *core.Loop) { l.Send(to, t) }))
}

// shutdown drains the connection and then closes it. Closing discards unsent data, so shutdown
// first waits for the linger duration to let the client read its last responses. It waits for
// requests in flight until ctx ends, but does not wait longer for a client that has stopped
// reading.
func (c *conn) shutdown(ctx context.Context, linger time.Duration) {
	c.drain()
	quiet := c.drainDone
	for pause := time.NewTimer(linger); ; pause.Reset(linger) {
		select {
		case <-quiet:
			quiet = nil // wait for one more linger period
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

// hasPendingWork reports whether the connection has a publish or another request in flight. It
// blocks until the loop has checked or ctx ends.
func (c *conn) hasPendingWork(ctx context.Context) bool {
	c.mu.Lock()
	streams := slices.Collect(maps.Keys(c.streams))
	c.mu.Unlock()
	result := make(chan bool, 1)
	err := c.loop.PostOffCore(core.Func(func(*core.Loop) {
		result <- slices.ContainsFunc(streams, func(st *clientStream) bool {
			w := &st.writer
			// Wait for a client that confirms the close, unless it has stopped reading its responses.
			return w.oldestPublish != nil || st.outbox.unackedPublishWindow.InFlight() > 0 ||
				st.pendingRequests.keepsStreamOpen() ||
				st.clientConfirmsClose() && w.readerDone == w.closed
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

// reconnectDelay is how long a connection stays open after scheduleReconnect. It is long enough for
// requests in flight to complete, and shorter than the time for which clients retry.
const reconnectDelay = time.Second

// scheduleReconnect drains and closes the connection after reconnectDelay, which forces the client
// to reconnect and authenticate again. This is necessary because clients keep using an open stream
// however often it rejects their requests. It may be called from any goroutine other than the loop.
func (c *conn) scheduleReconnect() {
	if c.reconnectScheduled.Swap(true) {
		return
	}
	ctx, due := c.transport.Context(), make(chan struct{})
	err := c.loop.PostOffCore(core.Func(func(l *core.Loop) {
		l.Arm(new(core.Timer), reconnectDelay, func(*core.Loop) { close(due) })
	}))
	if err != nil {
		return // the broker is shutting down
	}
	c.server.goroutines.Go(func() {
		select {
		case <-due:
			// a shard can wait for its disk indefinitely
			ctx, cancel := context.WithTimeout(ctx, c.server.service.Limits().AckWait)
			defer cancel()
			c.shutdown(ctx, c.server.config.DrainLinger)
		case <-ctx.Done():
		}
	})
}
