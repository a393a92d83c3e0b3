package broker

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/client"
	"felix/wal/record"
)

// handoverKeys is the number of keys in a handoverScenario. It covers every path through 2, 3 and 4 shards.
const handoverKeys = 48

// A handoverScenario publishes numbered rounds of records to a growing stream, and checks that a key-ordered
// group processes the rounds of each key one after the other.
type handoverScenario struct {
	*testCluster
	rounds int // rounds that were published for all keys

	mu    sync.Mutex
	next  map[string]int // by key: the round that must be processed next
	stuck map[string]int // by key: a round that is rejected for now
}

func newHandoverScenario(t *testing.T, edit func(*Config), nodes ...string) *handoverScenario {
	s := &handoverScenario{testCluster: newTestCluster(t), next: map[string]int{}, stuck: map[string]int{}}
	for _, name := range nodes {
		s.config(name).Groups.HandoverWindow = 20 * time.Millisecond
		edit(s.config(name))
	}
	s.addNodes(nodes...)
	s.must(s.dial("a").CreateStream(s.ctx, "orders", client.StreamOptions{Shards: 2}))
	return s
}

// keyWithHomes returns a key that has the given shards at the shard counts 2, 3 and 4.
func keyWithHomes(homes ...uint32) string {
	for i := range handoverKeys {
		key := strconv.Itoa(i)
		hash := record.KeyHash([]byte(key))
		if hash%2 == uint64(homes[0]) && hash%3 == uint64(homes[1]) && hash%4 == uint64(homes[2]) {
			return key
		}
	}
	panic(fmt.Sprint("no key has the shards ", homes))
}

// publish publishes two rounds.
func (s *handoverScenario) publish(c *client.Client) {
	p, err := c.Publisher("orders")
	s.must(err)
	for range 2 {
		for key := range handoverKeys {
			p.PublishAsync(s.ctx, []byte(strconv.Itoa(s.rounds)), nil, client.Key(strconv.Itoa(key)))
		}
		s.rounds++
	}
	s.must(p.Close(s.ctx))
}

func (s *handoverScenario) group(node string) *client.Group {
	g, err := s.dial(node).Group("orders", "g")
	s.must(err)
	return g
}

func (s *handoverScenario) configure() {
	settings := client.GroupSettings{Ordering: client.OrderByKey, MaxAttempts: 60_000}
	s.must(s.group("a").Configure(s.ctx, settings))
}

// consume processes records until every key has reached its stuck round or the last round.
func (s *handoverScenario) consume(node string) {
	s.t.Helper()
	g := s.group(node)
	ctx, cancel := context.WithCancel(s.ctx)
	var handlers sync.WaitGroup
	handlers.Go(func() {
		for m, err := range g.Messages(ctx) {
			if err != nil {
				return
			}
			if s.process(m) {
				handlers.Go(func() { _ = g.Ack(s.ctx, m) })
			} else {
				handlers.Go(func() { _ = g.Nack(s.ctx, m, 20*time.Millisecond) })
			}
		}
	})
	defer g.Close()
	defer handlers.Wait()
	defer cancel()
	s.await("all keys are processed", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		for i := range handoverKeys {
			key := strconv.Itoa(i)
			end, isStuck := s.stuck[key]
			if !isStuck {
				end = s.rounds
			}
			if s.next[key] < end {
				return s.t.Failed()
			}
		}
		return true
	})
}

// process checks the order of m, and returns false if m is stuck.
func (s *handoverScenario) process(m client.Claim) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	key := string(m.Key)
	round, _ := strconv.Atoi(string(m.Data))
	if round != s.next[key] {
		s.t.Errorf("key %s: shard %d delivered round %d, want round %d", key, m.Shard, round, s.next[key])
	}
	if stuckRound, isStuck := s.stuck[key]; isStuck && stuckRound == round {
		return false
	}
	s.next[key] = round + 1
	return true
}

func TestKeyOrderHoldsAcrossAddedShards(t *testing.T) {
	t.Parallel()
	for _, nodes := range [][]string{{"a"}, {"a", "b", "c"}} {
		t.Run(strings.Join(nodes, ""), func(t *testing.T) {
			t.Parallel()
			s := newHandoverScenario(t, func(c *Config) { c.Cores = max(3-len(nodes), 1) }, nodes...)
			last := nodes[len(nodes)-1]
			s.configure()
			c := s.dial("a")
			s.publish(c)
			for _, count := range []uint32{3, 4} {
				s.must(c.GrowStream(s.ctx, "orders", count))
				s.publish(c)
			}
			s.stuck[keyWithHomes(0, 1, 0)] = 3 // returns to its first shard
			s.stuck[keyWithHomes(1, 2, 3)] = 1
			s.stuck[keyWithHomes(1, 0, 1)] = 0
			s.consume(last)

			if len(nodes) == 1 {
				s.stop("a")
				s.restart("a")
			} else {
				s.moveLeadersTo("b")
			}
			s.moveToNextLane(s.brokers["a"], "orders", uint64(max(len(nodes), 2)))
			s.publish(s.dial("a"))
			s.consume(last)
			clear(s.stuck)
			s.consume(last)

			s.must(s.group("a").Seek(s.ctx, client.FromEarliest()))
			clear(s.next)
			s.stuck[keyWithHomes(0, 2, 2)] = 1
			s.consume(last)
		})
	}
}

// A published client may poll an added shard before the command that added it has extended the groups.
func TestPollOfAnAddedShardInheritsKeyOrder(t *testing.T) {
	t.Parallel()
	s := newHandoverScenario(t, func(*Config) {}, "a")
	s.configure()
	s.publish(s.dial("a"))
	stream := s.growCatalog(4)
	s.publish(s.dial("a"))

	poll := &queue.Poll{Group: "g", MaxRecords: 100}
	describe := &queue.Admin{Group: "g", Op: queue.Describe}
	for _, r := range []queue.Request{poll, describe} {
		s.must(queuetest.Do(s.ctx, stream.Shards()[3], r))
	}
	if poll.Outcome != model.Succeeded || len(poll.Claims) > 0 || describe.Info.KeyBlocked == 0 {
		t.Errorf("poll: %v with the claims %v; group: %+v", poll.Outcome, poll.Claims, describe.Info)
	}
}

// growCatalog adds shards without extending the groups.
func (s *handoverScenario) growCatalog(count uint32) *shard.Stream {
	patch := catalog.Patch{Shards: &count}
	stream, err := s.brokers["a"].catalog.Streams.Patch(s.ctx, "default", "default", "orders", patch)
	s.must(err)
	return stream
}

// With 2 and 3 shards, the old shards exchange keys, and each backlog fills with records that wait for the other.
func TestShardsThatExchangeKeysProceedWithFullBacklogs(t *testing.T) {
	t.Parallel()
	s := newHandoverScenario(t, func(c *Config) { c.Groups.MaxKeyBacklog = 4 }, "a")
	c := s.dial("a")
	s.publish(c)
	s.must(c.GrowStream(s.ctx, "orders", 3))
	s.publish(c)
	s.configure()
	s.consume("a")
}
