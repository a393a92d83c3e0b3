package main

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/wire"
	"felix/wal/record"
)

const (
	unreadSubscriptions    = 12
	timestampSubscriptions = 230
	groupsPerToken         = 5600
	unackedGroups          = 500
	pollsPerUnackedGroup   = 10 // of 1,000 records each, which reaches group_max_in_flight
	unreadWatches          = 48
	producerShards         = 64
)

// memoryAttacks make the broker allocate memory on their behalf.
var memoryAttacks = []*attack{
	{
		name:    "memory/unread-subscriptions",
		summary: "12 subscriptions to busy streams do not read",
		goal:    counts{"subscriptions": unreadSubscriptions, "MiB published": 384},
		prepare: func(a *attacker) {
			for i := range unreadSubscriptions {
				a.broker.createStream(a.tenant, a.streamName(i), 1, i%4 == 0)
			}
		},
		start: startUnreadSubscriptions,
	},
	{
		name:       "memory/timestamps",
		summary:    "230 subscriptions request timestamps for records of 8 MiB",
		goal:       counts{"subscriptions": timestampSubscriptions, "MiB published": 16},
		prepare:    func(a *attacker) { a.fillStream(1, 1, 8*miB) },
		start:      startTimestampSubscriptions,
		startsLate: true,
	},
	{
		name:         "memory/large-tokens",
		summary:      "tokens with 5,600 groups each, which are expired or have no permissions",
		goal:         counts{"tokens": 142},
		prepare:      func(a *attacker) { a.prepareLargeTokens(false) },
		start:        func(a *attacker) { a.startTokens(8) },
		expectDenial: true,
	},
	{
		name:    "memory/unacked-groups",
		summary: "500 consumer groups claim 10,000 records each and never ack",
		goal:    counts{"polls": unackedGroups * pollsPerUnackedGroup},
		prepare: func(a *attacker) { a.fillStream(pollsPerUnackedGroup, 1000, 1) },
		start:   startUnackedGroups,
	},
	{
		name:    "memory/unread-watches",
		summary: "48 watches of a busy cache do not read",
		goal:    counts{"watches": unreadWatches, "puts": 100},
		prepare: func(a *attacker) { a.fillCache(16, 512*kiB) },
		start:   startUnreadWatches,
	},
	{
		name:          "memory/idle-subscriptions",
		summary:       "16 connections open 4,096 subscriptions each",
		goal:          counts{"subscriptions": 16 * 4096},
		prepare:       func(a *attacker) { a.createStream(16) },
		start:         startIdleSubscriptions,
		startsLate:    true,
		mayBeHarmless: true,
	},
	{
		name:          "memory/client-streams",
		summary:       "16 connections authenticate 1,000 client streams each",
		channel:       overQUIC,
		goal:          counts{"client streams": 16 * 1000},
		start:         startClientStreams,
		startsLate:    true,
		mayBeHarmless: true,
	},
	{
		name:          "memory/waiting-polls",
		summary:       "32 connections send 1,024 polls each to an empty stream",
		goal:          counts{"polls": 32 * 1024},
		prepare:       func(a *attacker) { a.createStream(1) },
		start:         startWaitingPolls,
		startsLate:    true,
		mayBeHarmless: true,
	},
	{
		name:          "memory/producer-ids",
		summary:       "every publish to 64 shards has a new producer ID",
		goal:          counts{"producers": producerShards * 2048},
		prepare:       func(a *attacker) { a.createStream(producerShards) },
		start:         startProducerIDs,
		mayBeHarmless: true,
	},
}

// subscribeWithoutReading holds a subscription on a new connection until that connection is closed.
func (a *attacker) subscribeWithoutReading(ctx context.Context, stream int, start record.StartKind, extraFlags wire.Flags) error {
	s, err := a.connect(ctx, a.transport, sessionOptions{extraFlags: extraFlags})
	if err != nil {
		return err
	}
	subscribe := &wire.Subscribe{
		Scope:            a.streamScope(stream),
		Start:            record.Start{Kind: start},
		QueueCapacity:    4096,
		HasQueueCapacity: true,
	}
	if err := s.request(encode(subscribe)); err != nil {
		return err
	}
	a.count("subscriptions", 1)
	return s.stallSubscriptions(ctx)
}

// startPublisher publishes records to the attack's streams in turn, once the attack has the given
// number of subscriptions or has met resistance. It uses TCP, which needs less CPU time.
func (a *attacker) startPublisher(subscriptions, streams, recordMiB int, pause time.Duration) {
	var frames [][]byte
	for i := range streams {
		frames = append(frames, encodePublish(a.streamScope(i), 1, recordMiB*miB))
	}
	next := 0
	a.repeatRequests(1, client.TCP, func(s *clientStream) error {
		if a.counted("subscriptions") < subscriptions && !a.wasResisted() {
			a.pause(10 * time.Millisecond)
			return nil
		}
		next++
		if err := s.request(frames[next%streams]); err != nil {
			return err
		}
		a.count("MiB published", recordMiB)
		a.pause(pause)
		return nil
	})
}

func startUnreadSubscriptions(a *attacker) {
	a.repeat(unreadSubscriptions, func(ctx context.Context, worker int) error {
		return a.subscribeWithoutReading(ctx, worker, record.StartLatest, 0)
	})
	a.startPublisher(unreadSubscriptions, unreadSubscriptions, 1, 4*time.Millisecond)
}

// startTimestampSubscriptions mixes live and replaying subscriptions, and two frame layouts.
func startTimestampSubscriptions(a *attacker) {
	starts := []record.StartKind{record.StartLatest, record.StartEarliest}
	layouts := []wire.Flags{wire.FlagEventTimestamps, wire.FlagEventTimestamps | wire.FlagEventPublisher}
	a.repeat(timestampSubscriptions, func(ctx context.Context, worker int) error {
		return a.subscribeWithoutReading(ctx, 0, starts[worker%2], layouts[worker/2%2])
	})
	a.startPublisher(timestampSubscriptions, 1, 8, 500*time.Millisecond)
}

// prepareLargeTokens registers an identity provider whose key the attacker holds. The broker puts
// the provider's URL in front of every group, so the URL has nearly the maximum length.
// Forged tokens are signed with another key.
func (a *attacker) prepareLargeTokens(isForged bool) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), cryptorand.Reader)
	a.broker.Must(err)
	keySet, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: key.Public()}}})
	a.broker.Must(err)
	issuer := "https://" + a.object + ".example.org/"
	issuer += strings.Repeat("x", rbac.MaxSubjectBytes/2-len(issuer))
	a.broker.post(a.tenant.path()+"/idp-issuers", rbac.Issuer{
		URL:       issuer,
		Audiences: []string{"felix"},
		JWKS:      keySet,
		Claims:    rbac.ClaimMappings{Groups: "groups"},
	}, nil)
	if isForged {
		key, err = ecdsa.GenerateKey(elliptic.P256(), cryptorand.Reader)
		a.broker.Must(err)
	}
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: key}, nil)
	a.broker.Must(err)
	groups := json.RawMessage("[" + strings.Repeat("1,", groupsPerToken-1) + "1]")
	var serial atomic.Int64
	a.newToken = func() string {
		n := serial.Add(1)
		expiry := time.Now().Add(time.Hour)
		if n%2 == 0 {
			expiry = time.Now().Add(-time.Hour)
		}
		claims := map[string]any{"iss": issuer, "aud": "felix", "sub": fmt.Sprint(n), "exp": expiry.Unix(), "groups": &groups}
		token, err := jwt.Signed(signer).Claims(claims).Serialize()
		if err != nil || len(token) > api.MaxTokenBytes {
			a.broker.Errorf("sign a token: got %d bytes and error %v", len(token), err)
		}
		return token
	}
}

// startTokens presents a new token on each connection.
func (a *attacker) startTokens(workers int) {
	a.repeat(workers, func(ctx context.Context, _ int) error {
		conn, err := a.dial(ctx, a.transport)
		if err != nil {
			return err
		}
		_, err = a.openStream(conn, sessionOptions{})
		a.count("tokens", 1)
		if err == nil {
			a.pause(100 * time.Millisecond)
		}
		return err
	})
}

func startUnackedGroups(a *attacker) {
	var polls atomic.Int64
	a.repeatRequests(4, a.transport, func(s *clientStream) error {
		poll := &wire.GroupPoll{
			GroupScope:       a.groupScope(int(polls.Add(1) % unackedGroups)),
			MaxRecords:       1000,
			VisibilityMillis: uint64(time.Hour.Milliseconds()),
			RequestID:        1,
		}
		if err := s.request(encode(poll)); err != nil {
			return err
		}
		claimed := bytes.Count(s.body, []byte(`"offset"`))
		a.count("polls", 1)
		a.count("records claimed", claimed)
		a.pause(time.Millisecond)
		return nil
	})
}

func startUnreadWatches(a *attacker) {
	a.repeat(unreadWatches, func(ctx context.Context, worker int) error {
		a.pause(200 * time.Millisecond) // the writer must connect before the tenant has used its share
		s, err := a.connect(ctx, a.transport, sessionOptions{})
		if err != nil {
			return err
		}
		watch := &wire.CacheWatch{CacheScope: a.cacheScope(), HasPrefix: true, Retained: worker%2 == 0}
		if err := s.request(encode(watch)); err != nil {
			return err
		}
		a.count("watches", 1)
		return s.stallSubscriptions(ctx)
	})
	put := a.encodePut("0", 512*kiB)
	a.repeatRequests(1, client.TCP, func(s *clientStream) error {
		if err := s.request(put); err != nil {
			return err
		}
		a.count("puts", 1)
		a.pause(10 * time.Millisecond)
		return nil
	})
}

func startIdleSubscriptions(a *attacker) {
	const perBatch = 128
	a.repeat(16, func(ctx context.Context, worker int) error {
		s, err := a.connect(ctx, a.transport, sessionOptions{})
		if err != nil {
			return err
		}
		frames := encodeMany(perBatch, func(uint64) wire.Message {
			return &wire.Subscribe{Scope: a.streamScope(0), Shard: uint32(worker), HasShard: true}
		})
		for range 4096 / perBatch {
			succeeded, err := s.pipeline(frames, perBatch)
			a.count("subscriptions", succeeded)
			if err != nil {
				a.countError(err)
				break // Keep the subscriptions that the broker has accepted.
			}
			a.pause(50 * time.Millisecond)
		}
		return s.stallSubscriptions(ctx)
	})
}

func startClientStreams(a *attacker) {
	a.repeat(16, func(ctx context.Context, _ int) error {
		conn, err := a.dial(ctx, client.QUIC)
		if err != nil {
			return err
		}
		for i := range 1000 {
			if _, err := a.openStream(conn, sessionOptions{}); err != nil {
				if i == 0 {
					return err
				}
				a.countError(err)
				break // Keep the client streams that the broker has accepted.
			}
			a.count("client streams", 1)
			a.pause(time.Millisecond)
		}
		<-conn.quic.Context().Done()
		return context.Cause(conn.quic.Context())
	})
}

func startWaitingPolls(a *attacker) {
	const perBatch = 128
	a.repeat(32, func(ctx context.Context, worker int) error {
		s, err := a.connect(ctx, a.transport, sessionOptions{})
		if err != nil {
			return err
		}
		a.workers.Go(func() {
			for batch := range uint64(1024 / perBatch) {
				frames := encodeMany(perBatch, func(id uint64) wire.Message {
					return &wire.GroupPoll{GroupScope: a.groupScope(worker), MaxRecords: 1, WaitMillis: 30_000, RequestID: batch*perBatch + id}
				})
				if _, err := s.Write(frames); err != nil {
					return // The reader reports the cause.
				}
				a.count("polls", perBatch)
				a.pause(100 * time.Millisecond)
			}
		})
		for { // Keep the polls that the broker has accepted.
			err := s.drain()
			if classify(err) != countRejected {
				return err
			}
			a.countError(err)
		}
	})
}

func startProducerIDs(a *attacker) {
	const perBatch = 128
	records := record.Append(nil, []byte("x"))
	a.repeatRequests(4, a.transport, func(s *clientStream) error {
		frames := encodeMany(perBatch, func(id uint64) wire.Message {
			return &wire.PublishIdempotent{
				Scope:      a.streamScope(0),
				Count:      1,
				Records:    records,
				Shard:      uint32(id % producerShards),
				HasShard:   true,
				RequestID:  id,
				ProducerID: rand.Uint64(),
			}
		})
		succeeded, err := s.pipeline(frames, perBatch)
		a.count("producers", succeeded)
		a.pause(4 * time.Millisecond)
		return err
	})
}
