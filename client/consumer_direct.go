package client

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"felix/netio/flow"
	"felix/netio/wire"
)

// This file implements the direct mode of a consumer, for a stream whose shards have several
// leaders. The consumer then has a link, which is a transport stream, to each leader. The leaders offer
// records, and the consumer claims them from one shard after another, so Prefetch and PrefetchBytes
// apply to all links together.
//
// The links share one member ID, and are opened and closed together. To the rest of the consumer they
// are one consumerStream. A broker relays the requests for shards that it does not lead, so an
// outdated route costs only throughput.

const (
	// routeCheckInterval is how often an active consumer in a cluster checks whether leaders have changed.
	routeCheckInterval = time.Second
	// directRetryDelay is how long a consumer uses a single broker after it has failed to open its links.
	directRetryDelay = 5 * time.Second
	// claimBytesEstimate is the size up to which a broker fills a claim of small records.
	claimBytesEstimate = 512 << 10
)

// A directConsumer is the state of a consumerStream in direct mode. Group.mu guards it.
type directConsumer struct {
	links       []*consumerStream
	shards      []directShard
	readyShards flow.Turns[uint32] // shards that have offered records
	started     bool               // the frame that starts delivery was sent
	notices     int                // links that have confirmed that the group exists

	claimsInFlight   int
	requestedRecords int   // the total of the claims in flight
	lastClaimBytes   int64 // size of the records of the last claim that had any
	// A claim in flight may deliver a last attempt, so no other claim may start.
	exclusiveClaim bool
	// The consumer holds or has reserved a last attempt. Claims pause until it holds no records.
	soloDelivery bool
	// These flags are set if at least one shard has the flag of the same name.
	hasReservation, skipsSoloRecords bool
}

// A directShard is the consumer's view of one shard in direct mode.
type directShard struct {
	link             *consumerStream
	ready            bool              // the shard is in readyShards
	turn             flow.Turn[uint32] // of the claim in flight
	offeredRecords   int
	requestedRecords int           // 0 unless a claim is in flight
	claimedBytes     int64         // size of the records that the claim in flight has delivered
	claimedAt        time.Duration // on Group.clock; precedes the grant of the latest claim
	hasReservation   bool          // the leader withholds the offered records from other consumers
	skipsSoloRecords bool          // the leader does not offer last attempts until it receives wire.SettleDecline
}

// leadersOf returns the node that the consumer should ask for each shard. That is the shard's leader,
// or the entry broker if the leader is unknown, unreachable or avoided. It returns nil for a standalone broker.
func (g *Group) leadersOf(r *route) []string {
	entry := g.client.entry().conn.Load()
	if entry == nil || len(r.owners) == 0 || !g.client.inCluster() {
		return nil
	}
	nodes := make([]string, r.shardCount)
	unreachable := make(map[string]bool)
	for i, holder := range r.holderByShard {
		if holder != nil {
			nodes[i] = holder.broker.nodeName()
			if holder.broker.unreachable.Load() || holder.broker.isBypassed() {
				unreachable[nodes[i]] = true
			}
		}
	}
	for i, node := range nodes {
		if node == "" || unreachable[node] {
			nodes[i] = entry.node
		}
	}
	return nodes
}

// openLinks opens a link to each of the nodes in leaders, for a request like m, and makes cs direct.
// After an error, cs is unchanged and no link is open.
func (g *Group) openLinks(op string, cs *consumerStream, r *route, leaders []string, m wire.GroupConsume) error {
	d := &directConsumer{shards: make([]directShard, len(leaders))}
	m.MaxRecords = uint64(g.prefetch.maxRecords) // claimOffers applies the current limit.
	var opens []func() error
	for _, node := range slices.Compact(slices.Sorted(slices.Values(leaders))) {
		link := &consumerStream{parent: cs}
		d.links = append(d.links, link)
		mask := make([]byte, len(leaders))
		brokers := []*remoteBroker(nil) // the addresses of the node's cores
		for i := range leaders {
			mask[i] = '0'
			if leaders[i] != node {
				continue
			}
			mask[i] = '1'
			d.shards[i].link = link
			b := g.client.entry()
			if holder := r.holderByShard[i]; holder != nil && holder.broker.nodeName() == node {
				b = holder.broker
			}
			brokers = append(brokers, b)
		}
		request := m
		request.Shards = string(mask)
		opens = append(opens, func() error {
			conn, err := brokers[rand.N(len(brokers))].getConn(g.ctx)
			if err != nil {
				return err
			}
			link.transport, err = g.requestConsume(op, conn, &request)
			return err
		})
	}
	err := forEachParallel(opens, func(open func() error) error { return open() })
	if err == nil {
		cs.direct = d
		return nil
	}
	for _, link := range d.links {
		if link.transport != nil {
			link.transport.abort()
		}
	}
	return err
}

// readLinks reads all links of cs until they have ended, and returns the first error. The failure
// of a link ends the others, unless the consumer is closing them anyway.
func (g *Group) readLinks(cs *consumerStream, op string) (first error) {
	results := make(chan error, len(cs.direct.links))
	for _, link := range cs.direct.links {
		go func() { results <- g.readFrames(link, op) }()
	}
	for range cs.direct.links {
		err := <-results
		first = cmp.Or(first, err)
		g.mu.Lock()
		closed := cs.closed
		g.mu.Unlock()
		if !closed {
			cs.abort()
		}
	}
	return first
}

// followLeaders ends cs once the leaders of the shards differ from cs.leaders, so that consumeLoop
// connects to the new leaders. An idle consumer does not check. followLeaders returns when ctx ends.
func (g *Group) followLeaders(ctx context.Context, cs *consumerStream) {
	t := g.getStreamState()
	received := uint64(0)
	for g.client.sleep(ctx, "", "", routeCheckInterval) == nil {
		g.mu.Lock()
		active := g.receivedRecords != received
		received = g.receivedRecords
		g.mu.Unlock()
		if !active || g.client.elapsed() < cs.directAfter || !g.client.inCluster() {
			continue
		}
		r, err := t.routeFetch.startOrJoin(g.client, t.fetchRoute).wait(ctx, g.client, "route", g.stream)
		if err != nil {
			continue
		}
		if leaders := g.leadersOf(r); leaders == nil || slices.Equal(leaders, cs.leaders) {
			continue
		}
		g.client.config.logger.Debug("client: leaders have changed; reconnecting the consumer", "stream", g.stream, "group", g.name)
		// The brokers respond to all settles and send all claimed records before they end their side.
		// Later settles wait for the next stream.
		g.mu.Lock()
		cs.rerouted = !cs.closed
		cs.closed = true
		g.mu.Unlock()
		late := time.AfterFunc(g.client.config.CloseTimeout, cs.abort)
		cs.closeSendingSides()
		<-ctx.Done()
		late.Stop()
		return
	}
}

// bufferSettle encodes the parts of s, which are given as settles, into the buffers of their links.
// An operation that concerns the whole consumer goes to every link.
func (d *directConsumer) bufferSettle(s *settleRequest, settles []wire.Settle) {
	toAll := len(s.leases) == 0 && s.op != wire.SettleClaim && s.op != wire.SettleDecline
	s.pendingLinks, s.result = 0, nil
	for _, link := range d.links {
		link.settleScratch = link.settleScratch[:0]
		for _, settle := range settles {
			// Any broker rejects a shard that the stream no longer has, after it was recreated.
			if toAll || d.shards[int(settle.Shard)%len(d.shards)].link == link {
				link.settleScratch = append(link.settleScratch, settle)
			}
		}
		if !toAll && len(link.settleScratch) == 0 {
			continue
		}
		s.pendingLinks++
		link.inFlight = append(link.inFlight, s)
		link.appendSettles(0)
	}
}

// takeLinkResponses records the result err for the n oldest settle frames of a link. It removes and
// returns the requests that now have a response from all their links. The caller must hold g.mu.
func (g *Group) takeLinkResponses(link *consumerStream, n int, err error) (done []*settleRequest) {
	for _, s := range link.inFlight[:n] {
		// A stale claim means that the other records are settled, so any other failure replaces it.
		if err != nil && (s.result == nil || errors.Is(s.result, ErrStaleClaim)) {
			s.result = err
		}
		s.pendingLinks--
		if s.pendingLinks == 0 {
			s.pendingLinks = settleCompleted
			done = append(done, s)
		}
	}
	clear(link.inFlight[:n])
	link.inFlight = link.inFlight[n:]
	g.pendingSettles = slices.DeleteFunc(g.pendingSettles, func(s *settleRequest) bool {
		return s.pendingLinks == settleCompleted
	})
	for _, s := range done {
		s.pendingLinks = 0 // The request may be retried.
	}
	return done
}

// settleCompleted marks a request in settleRequest.pendingLinks while takeLinkResponses removes it.
const settleCompleted = -1

// handleShardStatus processes an offer or the end of a claim. It fails if the frame does not fit the
// state of the shard.
func (g *Group) handleShardStatus(link *consumerStream, h *wire.ConsumerHeader) error {
	g.mu.Lock()
	defer g.unlockAndFlush(false)
	if link.parent == nil || int(h.Shard) >= len(link.parent.direct.shards) {
		return errUnexpectedResponse
	}
	d := link.parent.direct
	s := &d.shards[h.Shard]
	ended := h.Status&wire.ShardClaimEnded != 0
	if s.link != link || s.ready || ended != (s.requestedRecords > 0) {
		return errUnexpectedResponse
	}
	claimedRecords := s.requestedRecords
	if ended {
		d.claimsInFlight--
		d.requestedRecords -= s.requestedRecords
		d.lastClaimBytes = cmp.Or(s.claimedBytes, d.lastClaimBytes)
		d.exclusiveClaim = false
		d.soloDelivery = d.soloDelivery || h.Status&wire.ShardSoloDelivery != 0
		s.requestedRecords, s.claimedBytes = 0, 0
	}
	s.skipsSoloRecords = h.Status&wire.ShardSkipsSoloRecords != 0
	d.skipsSoloRecords = d.skipsSoloRecords || s.skipsSoloRecords
	if h.Status&wire.ShardReady != 0 {
		s.ready = true
		s.offeredRecords = max(int(min(h.OfferedRecords, maxPrefetch)), 1)
		s.hasReservation = !ended
		d.hasReservation = d.hasReservation || s.hasReservation
		if ended {
			d.readyShards.Resume(s.turn, claimedRecords)
		} else {
			d.readyShards.Add(h.Shard)
		}
	}
	return nil
}

// claimOffers claims records from the ready shards in turn, as far as the prefetch limits allow. If the
// consumer has no capacity, it declines the offers, so that other consumers get the records. The
// caller must hold g.mu.
func (g *Group) claimOffers(d *directConsumer) {
	held := int(g.receivedRecords - g.releasedRecords)
	if held == 0 && d.claimsInFlight == 0 {
		d.soloDelivery = false
		if d.skipsSoloRecords {
			d.skipsSoloRecords = false
			g.declineOffers(d, func(s *directShard) *bool { return &s.skipsSoloRecords })
		}
	}
	for d.readyShards.Len() > 0 && !d.exclusiveClaim {
		free := g.prefetch.records - held - d.requestedRecords
		expectedBytes := g.queuedBytes + int64(d.claimsInFlight)*max(d.lastClaimBytes, claimBytesEstimate)
		if free <= 0 || expectedBytes >= g.prefetchBytes || d.soloDelivery || g.prefetchPaused {
			if d.hasReservation && d.claimsInFlight == 0 {
				d.hasReservation = false
				g.declineOffers(d, func(s *directShard) *bool { return &s.hasReservation })
			}
			return
		}
		index := d.readyShards.Next(g.client.elapsed())
		s := &d.shards[index]
		if d.claimsInFlight > 0 && free < min(s.offeredRecords, g.prefetch.records/4) {
			return // Fewer, larger claims are cheaper. The end of a claim calls claimOffers again.
		}
		s.turn = d.readyShards.Take()
		s.ready, s.hasReservation = false, false
		s.claimedAt = g.clock.now()
		s.requestedRecords = min(free, s.offeredRecords)
		d.exclusiveClaim = held == 0 && d.claimsInFlight == 0
		d.claimsInFlight++
		d.requestedRecords += s.requestedRecords
		claim := &settleRequest{op: wire.SettleClaim, shard: index, recordCount: uint32(s.requestedRecords)}
		if !d.exclusiveClaim {
			claim.opArgument = 1
		}
		g.enqueueSettle(claim)
	}
}

// declineOffers sends wire.SettleDecline for each shard whose selected flag is set, and clears the flag.
func (g *Group) declineOffers(d *directConsumer, flagOf func(*directShard) *bool) {
	for i := range d.shards {
		if flag := flagOf(&d.shards[i]); *flag {
			*flag = false
			g.enqueueSettle(&settleRequest{op: wire.SettleDecline, shard: uint32(i)})
		}
	}
}

// unlockAndFlushLinks is unlockAndFlush for direct mode. Every change of the consumer's capacity ends
// here, so it first claims the records that now fit.
func (g *Group) unlockAndFlushLinks(cs *consumerStream, mayBlock bool) {
	if !cs.closed {
		g.claimOffers(cs.direct)
	}
	var few [4]*consumerStream
	unflushed := few[:0]
	for _, link := range cs.direct.links {
		if link.needsFlush {
			link.needsFlush = false
			unflushed = append(unflushed, link)
		}
	}
	g.mu.Unlock()
	for _, link := range unflushed {
		link.mu.Lock()
		link.unlockAndWrite(g.client, mayBlock)
	}
}

// confirmGroup counts the notice h, and reports whether the group is now known to exist in every
// shard. In direct mode, each link creates the group in its own shards. The caller must hold Group.mu.
func (cs *consumerStream) confirmGroup(h *wire.ConsumerHeader) bool {
	d := cs.direct
	if d == nil {
		return true
	}
	if h.RevokedBelowSequence == 0 {
		d.notices++
	}
	return d.notices == len(d.links)
}
