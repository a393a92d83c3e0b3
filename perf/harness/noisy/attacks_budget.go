package main

import (
	"context"
	"fmt"
	"time"

	"felix/client"
	"felix/core/pace"
	"felix/netio/wire"
)

const (
	unreadRequests  = 100 // per connection
	tricklers       = 4
	partialFrames   = 1100
	unreadCallBytes = 512 * kiB
)

// budgetAttacks hold on to the budgets and semaphores that all clients share.
var budgetAttacks = []*attack{
	{
		name:    "budget/unread-gets",
		summary: "100 cache gets of 4 MiB on one connection are not read",
		goal:    counts{"requests": unreadRequests},
		prepare: func(a *attacker) {
			a.fillCache(2, 4*miB)
			a.mustSend(encode(newGet(a, 1)))
		},
		start: func(a *attacker) { a.startUnreadRequests(1, newGet) },
	},
	{
		name:    "budget/unread-pages",
		summary: "24 connections do not read their pages of 4 MiB",
		goal:    counts{"requests": 24 * unreadRequests},
		prepare: func(a *attacker) {
			a.fillStream(8, 16, 64*kiB)
			a.mustSend(encode(newPageRead(a, 1)))
		},
		start: func(a *attacker) { a.startUnreadRequests(24, newPageRead) },
	},
	{
		name:    "budget/unread-polls",
		summary: "8 connections do not read the records that their polls claim",
		goal:    counts{"requests": 8 * unreadRequests},
		prepare: func(a *attacker) {
			a.fillStream(16, 16, 64*kiB)
			a.mustSend(encode(newLargePoll(a, 1)))
		},
		start: func(a *attacker) { a.startUnreadRequests(8, newLargePoll) },
	},
	{
		name:    "budget/unread-calls",
		summary: "16 responders do not read their requests of 512 KiB",
		goal:    counts{"responders": 16, "calls": 256},
		prepare: func(a *attacker) { a.createStream(1) },
		start:   startUnreadCalls,
	},
	{
		name:    "budget/trickle",
		summary: "4 publishes of 16 MiB arrive at 10 KiB/s",
		goal:    counts{"frames": tricklers},
		prepare: func(a *attacker) { a.createStream(1) },
		start:   startTrickle,
	},
	{
		name:    "budget/trickle-no-permissions",
		summary: "the same with a key that has no permissions",
		goal:    counts{"frames": tricklers},
		prepare: func(a *attacker) {
			a.createStream(1)
			key := a.broker.createKey(a.tenant, "powerless", "")
			a.newToken = func() string { return key }
		},
		start:        startTrickle,
		expectDenial: true,
	},
	{
		name:       "budget/partial-frames",
		summary:    "1,100 connections send only the beginning of a frame",
		goal:       counts{"frames": partialFrames},
		prepare:    func(a *attacker) { a.createStream(1) },
		start:      startPartialFrames,
		startsLate: true,
	},
	{
		name:          "budget/forged-tokens",
		summary:       "16 unauthenticated clients present large tokens with wrong signatures",
		goal:          counts{"tokens": 16},
		prepare:       func(a *attacker) { a.prepareLargeTokens(true) },
		start:         func(a *attacker) { a.startTokens(16) },
		isAnonymous:   true,
		expectDenial:  true,
		mayBeHarmless: true,
	},
}

func newGet(a *attacker, id uint64) wire.Message {
	return &wire.CacheGet{CacheKey: a.cacheKey(fmt.Sprint(id % 2)), RequestID: id, HasRequestID: true}
}

func newPageRead(a *attacker, id uint64) wire.Message {
	return &wire.StreamRead{Scope: a.streamScope(0), RequestID: id}
}

// newLargePoll returns a poll with a short lease, so that records remain for later polls.
func newLargePoll(a *attacker, id uint64) wire.Message {
	return &wire.GroupPoll{GroupScope: a.groupScope(int(id % 32)), MaxRecords: 32, VisibilityMillis: 1000, RequestID: id}
}

// startUnreadRequests sends unreadRequests requests on each connection and reads no response. Over
// QUIC, it spreads them over several client streams. The attack cannot notice an invalid request,
// so its prepare function must try one.
func (a *attacker) startUnreadRequests(connections int, newRequest func(a *attacker, id uint64) wire.Message) {
	streamsPerConnection := 1
	if a.transport == client.QUIC {
		streamsPerConnection = 20
	}
	perStream := unreadRequests / streamsPerConnection
	a.repeat(connections, func(ctx context.Context, _ int) error {
		conn, err := a.dial(ctx, a.transport)
		if err != nil {
			return err
		}
		// Authenticate first, because the unread responses may block the handshakes too.
		streams := make([]*clientStream, streamsPerConnection)
		for i := range streams {
			streams[i], err = a.openStream(conn, sessionOptions{})
			if err != nil {
				return err
			}
		}
		for i, s := range streams {
			frames := encodeMany(perStream, func(id uint64) wire.Message { return newRequest(a, uint64(i*perStream)+id) })
			if _, err := s.Write(frames); err != nil {
				return err
			}
			a.count("requests", perStream)
		}
		return streams[0].stall(ctx)
	})
}

func startUnreadCalls(a *attacker) {
	template := wire.Call{Tenant: []byte(a.tenant.name), Namespace: []byte(namespace), Stream: []byte(a.streamName(0))}
	a.repeatSessions(16, func(ctx context.Context, s *clientStream, _ int) error {
		serve := template
		serve.Kind = wire.CallServe
		serve.ID = 1
		serve.Limit = 1024
		if _, err := s.Write(wire.AppendCall(nil, &serve)); err != nil {
			return err
		}
		a.count("responders", 1)
		return s.stall(ctx)
	})
	a.repeat(4, func(ctx context.Context, _ int) error {
		a.pause(100 * time.Millisecond) // Let the responders register first.
		s, err := a.connect(ctx, a.transport, sessionOptions{})
		if err != nil {
			return err
		}
		a.workers.Go(func() {
			request := template
			request.Kind = wire.CallRequest
			request.Payload = make([]byte, unreadCallBytes)
			var frame []byte
			for {
				request.ID++
				frame = wire.AppendCall(frame[:0], &request)
				if _, err := s.Write(frame); err != nil {
					return // The reader reports the cause.
				}
				a.count("calls", 1)
				a.pause(25 * time.Millisecond)
			}
		})
		return a.countRejections(s)
	})
}

func startTrickle(a *attacker) {
	const firstBytes = 8 * kiB
	frame := encodePublish(a.streamScope(0), 1, wire.MaxFrameBytes-kiB)
	a.repeatSessions(tricklers, func(ctx context.Context, s *clientStream, _ int) error {
		if _, err := s.Write(frame[:firstBytes]); err != nil {
			return err
		}
		a.count("frames", 1)
		a.workers.Go(func() {
			for rest := frame[firstBytes:]; len(rest) > kiB && pace.Sleep(ctx, 100*time.Millisecond); rest = rest[kiB:] {
				if _, err := s.Write(rest[:kiB]); err != nil {
					return // The reader reports the cause.
				}
				a.count("KiB trickled", 1)
			}
		})
		return s.awaitAbort()
	})
}

// startPartialFrames mixes publishes and other requests of several sizes, because the broker has
// separate budgets for them.
func startPartialFrames(a *attacker) {
	frames := [][]byte{
		encodePublish(a.streamScope(0), 1, 63*kiB),
		a.encodePut("key", 47*kiB),
		encodePublish(a.streamScope(0), 1, 63*kiB),
		encodePublish(a.streamScope(0), 1, 512*kiB),
	}
	a.repeatSessions(partialFrames, func(ctx context.Context, s *clientStream, worker int) error {
		if _, err := s.Write(frames[worker%len(frames)][:kiB]); err != nil {
			return err
		}
		a.count("frames", 1)
		return s.awaitAbort()
	})
}

// awaitAbort blocks until the broker gives up on an incomplete frame. The broker may report that as
// invalid_request, which here does not indicate a bug in the attack.
func (s *clientStream) awaitAbort() error {
	return fmt.Errorf("the frame was aborted: %v", s.drain())
}
