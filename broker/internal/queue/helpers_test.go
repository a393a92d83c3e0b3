package queue

import (
	"bytes"
	"cmp"
	"fmt"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/record"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A broker adds helpers for groups to the shared fixture.
type broker struct{ *shardtest.Broker }

// openBroker starts a broker with consumer groups, which have the default limits unless o registers them.
func openBroker(t testing.TB, o shardtest.Options, d shardtest.Durable) *broker {
	t.Helper()
	if o.Setup == nil {
		o.Setup = withLimits(Limits{}).Setup
	}
	return &broker{shardtest.Open(t, o, d)}
}

func withLimits(limits Limits) shardtest.Options {
	return shardtest.Options{Setup: func(h *shard.Host) {
		cache.Register(h)
		Register(h, limits)
	}}
}

// realTime returns options under which a restarted broker's clock continues from its predecessor's.
func realTime(limits Limits) shardtest.Options {
	o := withLimits(limits)
	o.SkipOwnerChecks = true
	o.Host.NowMicros = func() int64 { return time.Now().UnixMicro() }
	return o
}

// groupDone is a Completer that sends responses to a channel.
type groupDone[R Request] chan R

func (d groupDone[R]) OnGroupResponse(_ *core.Loop, r Request) { d <- r.(R) }

// submitGroup submits r, by default for the group "g", and returns the channel that receives its response.
func submitGroup[R Request](t testing.TB, s *shard.Shard, r R) groupDone[R] {
	t.Helper()
	done := make(groupDone[R], 1)
	r.Head().Done = done
	r.Head().Group = cmp.Or(r.Head().Group, "g")
	if err := s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) { Submit(l, s, r) })); err != nil {
		t.Fatal(err)
	}
	return done
}

func waitGroup[R Request](t testing.TB, done groupDone[R]) (r R) {
	t.Helper()
	select {
	case r = <-done:
	case <-time.After(30 * time.Second):
		t.Fatal("no response to a group request within 30 s")
	}
	return r
}

func doGroup[R Request](t testing.TB, s *shard.Shard, r R) R {
	t.Helper()
	return waitGroup(t, submitGroup(t, s, r))
}

// must executes r and fails the test unless it succeeds.
func must[R Request](t testing.TB, s *shard.Shard, r R) R {
	t.Helper()
	if o := doGroup(t, s, r).Head().Outcome; o != model.Succeeded {
		t.Fatalf("request %+v: %v", r, o)
	}
	return r
}

// polled returns the records of a poll as "offset/attempts", and checks their payloads.
func (b *broker) polled(r *Poll) string {
	b.T.Helper()
	if r.Outcome != model.Succeeded {
		b.T.Fatalf("a poll ends with %v", r.Outcome)
	}
	list, err := r.RecordsOffCore(nil, logread.MaxPageBytes, 0)
	if err != nil {
		b.T.Fatal(err)
	}
	var all []string
	for _, rec := range list {
		if want, _ := record.Next(shardtest.Records(rec.Offset, 1)); !bytes.Equal(rec.Payload, want) {
			b.T.Errorf("offset %d has the payload %q, want %q", rec.Offset, rec.Payload, want)
		}
		text := fmt.Sprintf("%d/%d", rec.Offset, rec.Attempts)
		if rec.LostBefore > 0 {
			text += fmt.Sprintf("(%d)", rec.LostBefore)
		}
		all = append(all, text)
	}
	r.Release()
	return strings.Join(all, " ")
}

func (b *broker) poll(s *shard.Shard, limit int) string {
	b.T.Helper()
	return b.polled(doGroup(b.T, s, &Poll{MaxRecords: limit}))
}

func (b *broker) info(s *shard.Shard) Info {
	b.T.Helper()
	return must(b.T, s, &Admin{Op: Describe}).Info
}

// waitDeadLetters waits until the group has the given number of dead letters.
func (b *broker) waitDeadLetters(s *shard.Shard, want int) {
	b.T.Helper()
	b.Eventually(s, fmt.Sprint(want, " dead letters"), func(*core.Loop) bool {
		// the shard dead-letters a few records per check
		b.Clock.Add(int64(leaseCheckInterval))
		n, _ := groupsOf(s).store.Group("g").DeadLetterTotals()
		return n == want
	})
}

// advanceGroups advances the clock and waits for the shard's groups to process the new time.
func (b *broker) advanceGroups(s *shard.Shard, d time.Duration) {
	b.T.Helper()
	b.Advance(d)
	b.On(s, func(*core.Loop) {})
}
