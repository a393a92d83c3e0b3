package client

import (
	"context"
	"math/rand/v2"
	"slices"
	"time"

	"felix/netio/wire"
)

// A renewalBypass repeats renewals on a temporary transport stream. On a slow link, the response to a renewal waits
// behind large deliveries, and the consumer would give up leases that the broker has renewed. Group.mu guards it.
//
// The temporary stream is a consumer that never starts its deliveries. It has its own member ID, so that a late
// renewal cannot return a lease to a member that has left.
type renewalBypass struct {
	continuedReads uint64        // of the consumer's transports, at the last check
	done           chan struct{} // closed when the running attempt ends; nil if none is running
}

// startIfNeeded starts an attempt if renewals are overdue while a large delivery is arriving. Group.leaseLoop calls it.
func (b *renewalBypass) startIfNeeded(g *Group, now time.Duration) {
	if g.activeStream == nil || g.activeStream.closed || b.done != nil {
		return
	}
	earlier := b.continuedReads
	b.continuedReads = 0
	g.activeStream.forEachTransport(func(t *consumerStream) { b.continuedReads += t.transport.continuedReads.Load() })
	if b.continuedReads == earlier {
		return
	}
	var renewals []*settleRequest
	var frames []byte
	for _, s := range g.pendingSettles {
		if s.op != wire.SettleExtend || s.response != nil || now-s.sentAt < g.visibilityTimeout/leaseChecksPerTimeout/2 {
			continue
		}
		due := slices.DeleteFunc(slices.Clone(s.leases), func(l *lease) bool {
			return !l.open || now >= l.renewUntil || !l.isAging(now)
		})
		if len(due) > 0 {
			renewal := &settleRequest{op: s.op, delay: s.delay, leases: due}
			renewals = append(renewals, renewal)
			frames = wire.AppendSettles(frames, 0, renewal.encode(nil, now))
		}
	}
	if len(renewals) > 0 && g.client.spawn(func() { b.run(g, renewals, frames) }) {
		b.done = make(chan struct{})
	}
}

// run makes one attempt. After a failure, the next check starts another attempt.
func (b *renewalBypass) run(g *Group, renewals []*settleRequest, frames []byte) {
	ctx, cancel := context.WithTimeout(g.ctx, renewals[0].delay)
	defer cancel()
	confirmed, err := sendRenewals(ctx, g, renewals, frames)
	if err != nil {
		g.client.config.logger.Debug("client: cannot renew leases on a separate stream",
			"stream", g.stream, "group", g.name, "err", err)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, s := range confirmed {
		for _, l := range s.leases {
			if l.open {
				l.confirmUntil(s.sentAt + s.delay)
			}
		}
	}
	close(b.done)
	b.done = nil
}

// await blocks until the running attempt or ctx has ended, and releases Group.mu meanwhile. A nack must wait, because
// a renewal that arrives after it would lease the record again.
func (b *renewalBypass) await(ctx context.Context, g *Group) {
	done := b.done
	if done == nil {
		return
	}
	g.mu.Unlock()
	defer g.mu.Lock()
	select {
	case <-done:
	case <-ctx.Done():
	}
}

// sendRenewals sends frames, which has one frame for each renewal, through the entry broker. It returns the renewals
// that have succeeded, also together with an error.
func sendRenewals(
	ctx context.Context, g *Group, renewals []*settleRequest, frames []byte,
) (confirmed []*settleRequest, err error) {
	const op = "group extend"
	conn, err := g.client.entry().getConn(ctx)
	if err != nil {
		return nil, err
	}
	st, err := conn.openControlStream(ctx, 0, &wire.GroupConsume{
		Scope: g.getStreamState().scope, Group: g.name, MaxRecords: 1, MustExist: true,
		VisibilityMillis: uint64(renewals[0].delay.Milliseconds()), MemberID: max(rand.Uint32(), 1),
	})
	if err != nil {
		return nil, err
	}
	defer st.releaseBuffer()
	defer st.abort()
	defer context.AfterFunc(ctx, st.abort)()
	m, err := st.readMessage()
	m, err = conn.checkResponse(ctx, op, g.stream, m, err)
	if _, err := expectResponse[*wire.OK](op, g.stream, m, err); err != nil {
		return nil, err
	}
	if _, err := st.Write(frames); err != nil {
		return nil, err
	}
	for responses := 0; responses < len(renewals); {
		head, body, err := st.readFrame()
		if err != nil {
			return confirmed, err
		}
		if head.Flags == 0 && isRejectionOf(body, responses+1) {
			responses++
			continue
		}
		var h wire.ConsumerHeader
		if head.Flags != wire.FlagConsumer || h.Parse(body) != nil || h.SettledFrames > uint32(len(renewals)-responses) {
			return confirmed, errUnexpectedResponse
		}
		confirmed = append(confirmed, renewals[responses:][:h.SettledFrames]...)
		responses += int(h.SettledFrames)
	}
	return confirmed, nil
}

// isRejectionOf reports whether a message is the error response to the settle frame with the given number.
func isRejectionOf(message []byte, frameNumber int) bool {
	m, err := wire.ParseMessage(message)
	rejection, isError := m.(*wire.Error)
	return err == nil && isError && rejection.RequestID == uint64(frameNumber)
}
