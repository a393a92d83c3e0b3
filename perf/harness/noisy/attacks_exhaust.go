package main

import (
	"context"
	"fmt"
	"net/http"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/netio/wire"
	"felix/wal/record"
)

const groupShards = 256

// exhaustionAttacks create objects until the broker rejects them. Each goal is the limit of the
// whole broker in docs/reference/limits.md, so in practice the attacks end by meeting resistance.
var exhaustionAttacks = []*attack{
	{
		name:    "exhaust/streams",
		summary: "publishes auto-create streams",
		goal:    counts{"streams": 65536},
		start:   startStreamExhaustion,
	},
	{
		name:    "exhaust/shards",
		summary: "streams with up to 1,024 shards",
		goal:    counts{"shards": 131072},
		start:   startShardExhaustion,
	},
	{
		name:    "exhaust/namespaces",
		summary: "namespaces over REST",
		channel: overHTTP,
		goal:    counts{"namespaces": 16384},
		start:   startNamespaceExhaustion,
	},
	{
		name:    "exhaust/groups",
		summary: "consumer groups on 256 shards",
		goal:    counts{"groups": groupShards * 1024},
		prepare: func(a *attacker) { a.createStream(groupShards) },
		start:   startGroupExhaustion,
	},
	{
		name:    "exhaust/cache-keys",
		summary: "cache keys of up to 8 KiB",
		goal:    counts{"keys": 1 << 20},
		prepare: (*attacker).createCache,
		start: func(a *attacker) {
			a.startKeyExhaustion(func(key wire.CacheKey, id uint64) wire.Message {
				return &wire.CachePut{CacheKey: key, Value: []byte("x"), RequestID: id, HasRequestID: true}
			})
		},
	},
	{
		name:    "exhaust/counters",
		summary: "counters with keys of up to 8 KiB",
		goal:    counts{"keys": 1 << 20},
		prepare: (*attacker).createCache,
		start: func(a *attacker) {
			a.startKeyExhaustion(func(key wire.CacheKey, id uint64) wire.Message {
				return &wire.CounterAdd{CacheKey: key, Delta: 1, RequestID: id}
			})
		},
	},
	{
		name:       "exhaust/connections",
		summary:    "idle connections take the TCP slots or the client slots",
		goal:       counts{"connections": maxConnections()},
		start:      startConnectionExhaustion,
		startsLate: true,
	},
}

func startStreamExhaustion(a *attacker) {
	var serial atomic.Int64
	a.repeatRequests(4, a.transport, func(s *clientStream) error {
		frame := encodePublish(a.streamScope(int(serial.Add(1))), 1, 1)
		return a.countSuccess(s.request(frame), "streams", 1, time.Millisecond)
	})
}

// startShardExhaustion halves the size of its streams after each rejection, to take the last shards.
func startShardExhaustion(a *attacker) {
	serial := 0
	shards := 1024
	a.repeatRequests(1, a.transport, func(s *clientStream) error {
		serial++
		err := s.request(encode(&wire.StreamCreate{Scope: a.streamScope(serial), Shards: uint32(shards)}))
		if err != nil {
			shards = max(shards/2, 1)
		}
		return a.countSuccess(err, "shards", shards, time.Millisecond)
	})
}

func startNamespaceExhaustion(a *attacker) {
	const workers = 4
	rest := a.newRESTClient(workers)
	var serial atomic.Int64
	a.repeat(workers, func(ctx context.Context, _ int) error {
		request := api.Namespace{Namespace: fmt.Sprint("namespace-", serial.Add(1))}
		_, err := rest.Do(ctx, http.MethodPost, a.tenant.path()+"/namespaces", request, nil)
		return a.countSuccess(err, "namespaces", 1, time.Millisecond)
	})
}

// pipelinePause keeps a connection that sends batches of 64 requests below the default of
// max_requests_per_conn_per_sec, whose rejections would pass for the limit under test.
const pipelinePause = 15 * time.Millisecond

func startGroupExhaustion(a *attacker) {
	const perBatch = 64
	var serial atomic.Int64
	a.repeatRequests(8, a.transport, func(s *clientStream) error {
		frames := encodeMany(perBatch, func(id uint64) wire.Message {
			n := int(serial.Add(1))
			scope := a.groupScope(n / groupShards)
			scope.Shard = uint32(n % groupShards)
			return &wire.GroupSeek{GroupScope: scope, Start: record.Start{Kind: record.StartEarliest}, RequestID: id}
		})
		succeeded, err := s.pipeline(frames, perBatch)
		a.count("groups", succeeded)
		a.pause(pipelinePause)
		return err
	})
}

// startKeyExhaustion writes new keys. Long keys fill the memory quickly. After each rejection the
// keys become shorter, so that no memory remains for the short keys of other tenants either.
func (a *attacker) startKeyExhaustion(newWrite func(key wire.CacheKey, id uint64) wire.Message) {
	const perBatch = 64
	serial := 0
	keyBytes := 8 * kiB
	a.repeatRequests(1, a.transport, func(s *clientStream) error {
		frames := encodeMany(perBatch, func(id uint64) wire.Message {
			serial++
			return newWrite(a.cacheKey(fmt.Sprintf("%0*d", keyBytes, serial)), id)
		})
		succeeded, err := s.pipeline(frames, perBatch)
		a.count("keys", succeeded)
		if err != nil {
			keyBytes = max(keyBytes/4, 8)
		}
		a.pause(pipelinePause)
		return err
	})
}

// maxConnections returns a number of connections that exceeds the broker's TCP slots, which are half
// of the open file limit that it inherits. The rest of the limit is left to the other clients.
func maxConnections() int {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		panic("BUG: read the open file limit: " + err.Error())
	}
	return int(min(limit.Cur*6/10, 1<<16))
}

// startConnectionExhaustion repeats session secrets, so that 64 TCP connections count as one client.
func startConnectionExhaustion(a *attacker) {
	const workers = 4
	var secrets [workers]string
	slots := make(chan struct{}, maxConnections())
	a.repeat(workers, func(ctx context.Context, worker int) error {
		select {
		case slots <- struct{}{}:
		case <-ctx.Done():
			return nil
		}
		connCtx, cancel := context.WithCancel(a.ctx) // The connection outlives this call.
		release := func() {
			cancel()
			<-slots
		}
		s, err := a.connect(connCtx, a.transport, sessionOptions{sessionSecret: secrets[worker]})
		if err != nil {
			release()
			secrets[worker] = ""
			return err
		}
		secrets[worker] = s.sessionSecret
		a.count("connections", 1)
		a.workers.Go(func() {
			a.countError(s.drain())
			release()
		})
		return nil
	})
}
