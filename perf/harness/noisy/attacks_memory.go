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
	manyShards             = 2048
	deadLetterShards       = 48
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
	{
		name:    "memory/wide-streams",
		summary: "records of 100 KiB go to each of 2,048 shards",
		goal:    counts{"records": 2 * manyShards},
		prepare: func(a *attacker) {
			for i := range manyShards / 1024 {
				a.broker.createStream(a.tenant, a.streamName(i), 1024, i%2 == 0)
			}
		},
		start:         startWideStreams,
		mayBeHarmless: true,
		runsAlone:     true, // its shards use a third of the tenant's memory for state
	},
	{
		name:    "memory/past-watches",
		summary: "each of 2,048 shards sends one large value to a watch, which then ends",
		goal:    counts{"watches": 2 * manyShards},
		prepare: func(a *attacker) {
			for i := range manyShards / 1024 {
				cache := api.CacheRequest{Cache: a.streamName(i), Shards: new(uint32(1024)), Durable: new(false)}
				a.broker.post(a.tenant.namespacePath()+"/caches", cache, nil)
			}
		},
		start:         startPastWatches,
		mayBeHarmless: true,
		runsAlone:     true, // its shards use a third of the tenant's memory for state
	},
	{
		name:          "memory/dead-lettering",
		summary:       "records of 8 MiB in 48 shards are dead-lettered at once",
		goal:          counts{"dead letters": 2 * deadLetterShards},
		prepare:       prepareDeadLettering,
		start:         startDeadLettering,
		mayBeHarmless: true,
		runsAlone:     true, // it writes about 1 GiB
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
		return a.countSuccess(s.request(frames[next%streams]), "MiB published", recordMiB, pause)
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
		a.pause(200 * time.Millisecond) // the publisher must connect before the tenant has used its share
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
		if err != nil || len(token) > rbac.MaxTokenBytes {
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
		return a.countSuccess(s.request(put), "puts", 1, 10*time.Millisecond)
	})
}

func startIdleSubscriptions(a *attacker) {
	const perBatch = 128
	a.repeatSessions(16, func(ctx context.Context, s *clientStream, worker int) error {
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
	a.repeatSessions(32, func(ctx context.Context, s *clientStream, worker int) error {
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
		return a.countRejections(s)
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

func startPastWatches(a *attacker) {
	const watchesPerConnection = 16
	var serial atomic.Int64
	value := make([]byte, 180*kiB)
	a.repeatSessions(2, func(ctx context.Context, s *clientStream, _ int) error {
		for range watchesPerConnection {
			n := int(serial.Add(1))
			key := a.cacheKey(fmt.Sprint(n))
			key.Cache = a.streamName(n % (manyShards / 1024))
			if err := s.request(encode(&wire.CacheWatch{CacheScope: key.CacheScope, Key: key.Key, HasKey: true})); err != nil {
				return err
			}
			if err := s.request(encode(&wire.CachePut{CacheKey: key, Value: value, RequestID: 1, HasRequestID: true})); err != nil {
				return err
			}
			a.count("watches", 1)
		}
		return nil
	})
}

func prepareDeadLettering(a *attacker) {
	a.createStream(deadLetterShards)
	records := record.Append(nil, make([]byte, 8*miB))
	for shard := range uint32(deadLetterShards) {
		a.mustSend(encode(&wire.PublishIdempotent{
			Scope: a.streamScope(0), Count: 1, Records: records, Shard: shard, HasShard: true, RequestID: 1, ProducerID: 1,
		}))
	}
}

// startDeadLettering claims the record of every shard in a new group, and then dead-letters them all.
func startDeadLettering(a *attacker) {
	group := 0
	a.repeatRequests(1, a.transport, func(s *clientStream) error {
		group++
		scope := a.groupScope(group)
		var frames []byte
		for scope.Shard = 0; scope.Shard < deadLetterShards; scope.Shard++ {
			poll := &wire.GroupPoll{GroupScope: scope, MaxRecords: 1, VisibilityMillis: 600_000, RequestID: 1}
			if err := s.request(encode(poll)); err != nil {
				return err
			}
			settle := &wire.GroupSettle{Type: wire.TypeGroupDeadLetter, GroupScope: scope, RequestID: uint64(scope.Shard) + 1}
			frames = append(frames, encode(settle)...)
		}
		succeeded, err := s.pipeline(frames, deadLetterShards)
		a.count("dead letters", succeeded)
		return err
	})
}

func startWideStreams(a *attacker) {
	var serial atomic.Int64
	records := record.Append(nil, make([]byte, 100*kiB))
	a.repeatRequests(4, a.transport, func(s *clientStream) error {
		n := int(serial.Add(1)) % manyShards
		err := s.request(encode(&wire.PublishIdempotent{
			Scope: a.streamScope(n / 1024), Count: 1, Records: records, Shard: uint32(n % 1024), HasShard: true,
			RequestID: 1, ProducerID: rand.Uint64(),
		}))
		return a.countSuccess(err, "records", 1, 0)
	})
}
