package frozen

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"felix/client"
)

func (s *tenant) group(stream, name string, options ...client.GroupOption) *client.Group {
	s.t.Helper()
	ignoreLoss := client.OnLoss(func(*client.LossError) {}) // see checkLostJobs
	g, err := s.client.Group(stream, name, append(options, ignoreLoss)...)
	s.must(err)
	return g
}

// nextClaim returns false if no record arrives within the timeout.
func (s *tenant) nextClaim(g *client.Group, timeout time.Duration) (client.Claim, bool) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.ctx, timeout)
	defer cancel()
	for claim, err := range g.Messages(ctx) {
		if !errors.Is(err, context.DeadlineExceeded) {
			s.must(err)
			return claim, true
		}
	}
	return client.Claim{}, false
}

// take returns the group's next record, which must have the given offset.
func (s *tenant) take(g *client.Group, offset client.Offset) client.Claim {
	s.t.Helper()
	claim, ok := s.nextClaim(g, time.Minute)
	if !ok || claim.Offset != offset {
		s.t.Fatalf("got the claim %+v, want offset %d", claim, offset)
	}
	return claim
}

// wantJobs acknowledges all records that a group delivers. want lists them as "offset/attempt".
func (s *tenant) wantJobs(stream, name, want string) {
	s.t.Helper()
	g := s.group(stream, name)
	defer g.Close()
	var got []string
	for {
		timeout := 200 * time.Millisecond
		if len(got) < len(strings.Fields(want)) {
			timeout = time.Minute
		}
		claim, ok := s.nextClaim(g, timeout)
		if !ok {
			break
		}
		s.equal("payload of a job", string(claim.Data), fmt.Sprint("record ", claim.Offset))
		got = append(got, fmt.Sprintf("%d/%d", claim.Offset, claim.Attempts))
		s.must(g.Ack(s.ctx, claim))
	}
	s.equal("jobs of group "+name, strings.Join(got, " "), want)
}

// noteGroups notes the names, settings and losses of a stream's groups.
func (s *tenant) noteGroups(stream string) {
	s.noteResponse(s.streams+"/"+stream+"/groups", "members", "lag", "in_flight", "delayed", "key_blocked",
		"awaiting_redelivery", "dead_letters", "dead_letter_bytes", "oldest_time", "shards")
}

func writeWorkQueue(s *tenant) {
	groups := s.streams + "/jobs/groups"
	s.publishKeys("jobs", "abcdef")
	s.request("POST "+groups, `{"group": "retries", "max_attempts": 3, "lease": "45s",
		"retry_delays": ["%v", "2h"]}`, betweenRounds)
	g := s.group("jobs", "retries")
	s.must(g.Ack(s.ctx, s.take(g, 0)))
	s.must(g.Nack(s.ctx, s.take(g, 1), 0))
	for _, offset := range []client.Offset{2, 3, 4} {
		s.must(g.DeadLetter(s.ctx, s.take(g, offset)))
	}
	s.must(g.Ack(s.ctx, s.take(g, 5)))
	s.must(g.Close())
	s.request("POST "+groups+"/retries/dead-letters/discard", `{"shard": 0, "offset": 3}`)
	s.request("POST "+groups+"/retries/dead-letters/redrive", `{"shard": 0, "offset": 4}`)
	s.noteResponse(groups + "/retries/dead-letters")

	// This consumer still holds its record when the files are copied.
	s.request("POST "+groups, `{"group": "leased", "offset": 5}`)
	g = s.group("jobs", "leased", client.Prefetch(1), client.Visibility(betweenRounds))
	s.must(g.Extend(s.ctx, s.take(g, 5), betweenRounds))

	s.request("POST "+groups, `{"group": "sought", "max_in_flight": 9}`)
	s.request("POST "+groups+"/sought/reset", `{"offset": 4}`)
	s.request("POST "+groups, `{"group": "deleted"}`)
	s.request("DELETE "+groups+"/deleted", "")
	s.noteGroups("jobs")
}

func checkWorkQueue(s *tenant) {
	s.wantJobs("jobs", "retries", byRound(s, "4/1", "1/2"))
	s.wantJobs("jobs", "leased", byRound(s, "", "5/2"))
	s.wantJobs("jobs", "sought", byRound(s, "4/1 5/1", ""))
}

func writeDelays(s *tenant) {
	s.publish("delays", "record 0", client.Delay(betweenRounds))
	s.publish("delays", "record 1", client.Delay(2*time.Second))
	s.publish("delays", "record 2", client.Delay(afterRounds))
	s.wantJobs("delays", "waiting", "1/1")
	s.wantJobs("delays", "skipping", "1/1")
	s.request("POST "+s.streams+"/delays/groups/skipping/reset", `{"start": "latest"}`)
}

func checkDelays(s *tenant) {
	s.wantJobs("delays", "waiting", byRound(s, "", "0/1"))
	s.wantJobs("delays", "skipping", "")
	s.wantJobs("delays", "new", byRound(s, "1/1", "0/1"))
}

// writeKeyOrder blocks two keys with dead letters, and redrives the second dead letter.
func writeKeyOrder(s *tenant) {
	groups := s.streams + "/ordered/groups"
	s.publishKeys("ordered", "aabb")
	s.request("POST "+groups, `{"group": "keys", "ordering": "key", "on_dead_letter": "block"}`)
	g := s.group("ordered", "keys")
	s.must(g.DeadLetter(s.ctx, s.take(g, 0)))
	s.must(g.DeadLetter(s.ctx, s.take(g, 2)))
	s.must(g.Close())
	s.request("POST "+groups+"/keys/dead-letters/redrive", `{"shard": 0, "offset": 2}`)
	s.noteGroups("ordered")
}

func checkKeyOrder(s *tenant) {
	s.wantJobs("ordered", "keys", byRound(s, "2/1 3/1", "0/1 1/1"))
	s.request("POST "+s.streams+"/ordered/groups/keys/dead-letters/redrive", `{"all": true}`)
}

func writeLostJobs(s *tenant) {
	s.publishKeys("trimmed", "abc")
	s.request("POST "+s.streams+"/trimmed/groups", `{"group": "slow"}`)
	s.request("POST "+s.streams+"/trimmed/trim", `{"before_offset": 2}`)
	s.wantJobs("trimmed", "slow", "2/1")
}

func checkLostJobs(s *tenant) {
	s.equal("lost jobs", s.request("GET "+s.streams+"/trimmed/groups/slow", "")["lost"], 2.0)
}

func writeNamedSubscription(s *tenant) {
	s.publishKeys("feed", "abc")
	s.advanceSubscription(0)
}

func checkNamedSubscription(s *tenant) { s.advanceSubscription(client.Offset(1 + s.round)) }

func (s *tenant) advanceSubscription(want client.Offset) {
	ctx, cancel := context.WithTimeout(s.ctx, time.Minute)
	defer cancel()
	subscription, err := s.client.Subscribe(ctx, "feed", client.Named("reader"))
	s.must(err)
	defer subscription.Close()
	m, err := subscription.Next(ctx)
	s.must(err)
	s.equal("position of the named subscription", m.Offset, want)
	s.must(subscription.Commit(ctx))
}
