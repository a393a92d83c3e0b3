package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/netio/wire"
	"felix/wal/record"
)

const (
	deadLetters = 1000 // a full page
	ruleCount   = 5000
)

// restAttacks repeat requests of the HTTP API that are expensive for the broker.
var restAttacks = []*attack{
	{
		name:    "rest/searches",
		summary: "16 clients search 32 MiB of records without a hit",
		channel: overHTTP,
		goal:    counts{"searches": 16},
		prepare: func(a *attacker) { a.fillStream(32, 3200, 320) },
		start:   func(a *attacker) { a.startGets(16, "searches", "/records?offset=0&find=absent") },
	},
	{
		name:    "rest/dead-letters",
		summary: "16 clients list 4 MiB of dead letters",
		channel: overHTTP,
		goal:    counts{"listings": 16},
		prepare: func(a *attacker) { a.prepareDeadLetters(deadLetters, 100, 4*kiB) },
		start:   func(a *attacker) { a.startGets(16, "listings", "/groups/"+a.groupScope(0).Group+"/dead-letters") },
	},
	{
		name:          "rest/large-dead-letters",
		summary:       "16 clients list a dead letter with 11 MiB of control characters",
		channel:       overHTTP,
		goal:          counts{"listings": 16},
		prepare:       func(a *attacker) { a.prepareDeadLetters(1, 1, 11*miB) },
		start:         func(a *attacker) { a.startGets(16, "listings", "/groups/"+a.groupScope(0).Group+"/dead-letters") },
		mayBeHarmless: true,
		runsAlone:     true, // its preparation needs the tenant's whole share of the memory for requests
	},
	{
		name:          "rest/large-searches",
		summary:       "16 clients list the records of 48 shards with 8 MiB each",
		channel:       overHTTP,
		goal:          counts{"searches": 64},
		prepare:       prepareDeadLettering,
		start:         func(a *attacker) { a.startGets(16, "searches", "/records") },
		mayBeHarmless: true,
		runsAlone:     true, // it writes 384 MiB
	},
	{
		name:          "rest/abandoned",
		summary:       "clients send searches with large bodies and disconnect without waiting",
		channel:       overHTTP,
		goal:          counts{"requests": 5000},
		prepare:       func(a *attacker) { a.fillStream(32, 3200, 320) },
		start:         startAbandonedRequests,
		mayBeHarmless: true,
		runsAlone:     true, // it evicts the connections of the other attacks
	},
	{
		name:          "rest/churn",
		summary:       "durable streams with 1,024 shards are created, given a group and deleted again and again",
		channel:       overHTTP,
		goal:          counts{"streams": 100},
		start:         startChurn,
		mayBeHarmless: true,
		runsAlone:     true, // its shards use the tenant's memory for state
	},
	{
		name:    "rest/rules",
		summary: "8 clients repeat a change that has no effect, in a tenant with 5,000 rules",
		channel: overHTTP,
		goal:    counts{"changes": 8},
		prepare: prepareRules,
		start:   startNoOpChanges,
		// The changes stay within the burst of the tenant's quota of catalog changes, unless the case
		// runs for about 30 s.
		mayBeHarmless: true,
	},
}

// startGets repeats a GET request for a path below the attack's stream.
func (a *attacker) startGets(workers int, countName, subpath string) {
	rest := a.newRESTClient(workers)
	path := a.tenant.namespacePath() + "/streams/" + a.streamName(0) + subpath
	a.repeat(workers, func(ctx context.Context, _ int) error {
		body, err := rest.Open(ctx, path)
		if err != nil {
			return err
		}
		defer body.Close()
		_, err = io.Copy(io.Discard, body)
		return a.countSuccess(err, countName, 1, 10*time.Millisecond)
	})
}

func (a *attacker) prepareDeadLetters(count, perBatch, recordBytes int) {
	a.fillStream(count/perBatch, perBatch, recordBytes)
	ctx, cancel := context.WithCancel(a.ctx)
	defer cancel()
	s, err := a.connect(ctx, a.transport, sessionOptions{})
	a.broker.Must(err)
	for first := 0; first < count; first += perBatch {
		a.broker.Must(s.request(encode(&wire.GroupPoll{GroupScope: a.groupScope(0), MaxRecords: uint64(perBatch), RequestID: 1})))
		frames := encodeMany(perBatch, func(id uint64) wire.Message {
			offset := record.Offset(uint64(first) + id - 1)
			return &wire.GroupSettle{Type: wire.TypeGroupDeadLetter, GroupScope: a.groupScope(0), Offset: offset, RequestID: id}
		})
		_, err := s.pipeline(frames, perBatch)
		a.broker.Must(err)
	}
}

// startAbandonedRequests sends one byte after each request. net/http then stops reading, and does not
// notice that the client has disconnected.
func startAbandonedRequests(a *attacker) {
	const bodyBytes = 60 * kiB
	request := fmt.Appendf(nil, "GET %s/streams/%s/records?offset=0&find=absent HTTP/1.1\r\n"+
		"Host: localhost\r\nAuthorization: Bearer %s\r\nContent-Length: %d\r\n\r\n",
		a.tenant.namespacePath(), a.streamName(0), a.tenant.key, bodyBytes)
	request = append(request, make([]byte, bodyBytes)...)
	a.repeat(8, func(ctx context.Context, _ int) error {
		socket, err := a.network.dialTCP(ctx, a.broker.process.Admin)
		if err != nil {
			return err
		}
		if _, err := socket.Write(request); err != nil {
			return err
		}
		a.pause(5 * time.Millisecond)
		_, err = socket.Write([]byte("G"))
		return a.countSuccess(err, "requests", 1, 0)
	})
}

func startChurn(a *attacker) {
	const workers = 2
	rest, streams := a.newRESTClient(workers), a.tenant.namespacePath()+"/streams"
	a.repeat(workers, func(ctx context.Context, worker int) error {
		stream := api.StreamRequest{Stream: a.streamName(worker), Shards: new(uint32(1024)), Durable: new(true)}
		if _, err := rest.Do(ctx, http.MethodPost, streams, stream, nil); err != nil {
			return err
		}
		path := streams + "/" + stream.Stream
		_, groupErr := rest.Do(ctx, http.MethodPost, path+"/groups", api.GroupRequest{Group: "g", Start: "earliest"}, nil)
		if _, err := rest.Do(ctx, http.MethodDelete, path, nil, nil); err != nil {
			return err
		}
		a.count("streams", 1)
		return groupErr
	})
}

// largeRoleBinding gives the attacker's key a role with ruleCount rules. To authorize this change,
// the broker checks each rule of the role against each permission of the caller.
var largeRoleBinding = rbac.RoleBinding{User: "key:rules", Role: "role:large"}

// prepareRules gives the attack a key of its own, so that the rules do not slow down other attacks.
func prepareRules(a *attacker) {
	var requests errgroup.Group
	requests.SetLimit(8)
	for i := range ruleCount {
		requests.Go(func() error {
			return a.broker.tryPost(a.tenant.path()+"/rbac/policies", rbac.Rule{
				Subject: largeRoleBinding.Role,
				Object:  fmt.Sprintf("stream:%s/%s/stream-%d", a.tenant.name, namespace, i),
				Action:  "stream.publish",
			}, nil)
		})
	}
	a.broker.Must(requests.Wait())
	a.tenant.key = a.broker.createKey(a.tenant, "rules", "role:admin")
	a.broker.post(a.tenant.path()+"/rbac/groupings", largeRoleBinding, nil)
}

func startNoOpChanges(a *attacker) {
	const workers = 8
	rest := a.newRESTClient(workers)
	a.repeat(workers, func(ctx context.Context, _ int) error {
		_, err := rest.Do(ctx, http.MethodPost, a.tenant.path()+"/rbac/groupings", largeRoleBinding, nil)
		return a.countSuccess(err, "changes", 1, 10*time.Millisecond)
	})
}
