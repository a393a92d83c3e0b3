package classic

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"
)

// A simulatedClient follows the protocol as Kafka's consumers do.
type simulatedClient struct {
	Identity
	protocols  []string
	next       func() // sends the next request; nil while the client waits or is down
	isDown     bool
	process    int // responses to earlier processes are lost
	generation int32
}

type simulation struct {
	t       *testing.T
	random  *rand.Rand
	group   *Group
	now     time.Duration
	stored  map[string][]byte
	clients []*simulatedClient

	waiting        int // callbacks that the group has not called
	lastGeneration int32
}

// restart starts a new process of the client. A static member keeps its instance ID.
func (s *simulation) restart(c *simulatedClient) {
	c.process++
	c.MemberID, c.isDown = "", false
	c.protocols = [][]string{{"range"}, {"sticky", "range"}, {"range", "sticky"}}[s.random.IntN(3)]
	c.next = func() { s.join(c) }
}

// expect marks the client as waiting. The result reports whether the client receives the response.
func (s *simulation) expect(c *simulatedClient) func() bool {
	c.next = nil
	s.waiting++
	process, isCalled := c.process, false
	return func() bool {
		check(s.t, "callback was called before", isCalled, false)
		isCalled = true
		s.waiting--
		return c.process == process
	}
}

func (s *simulation) rejoinAfter(c *simulatedClient, err error) {
	switch err {
	case ErrUnknownMember:
		c.MemberID = ""
	case ErrRebalanceInProgress, ErrIllegalGeneration, ErrMemberIDRequired:
	default:
		s.t.Fatalf("the current process of %+v got: %v", c.Identity, err)
	}
	c.next = func() { s.join(c) }
}

func (s *simulation) join(c *simulatedClient) {
	r := joinRequest(c.Identity, c.protocols...)
	r.RequiresMemberID, r.CanSkipAssignment = s.random.IntN(2) == 0, s.random.IntN(2) == 0
	isReceived := s.expect(c)
	s.group.Join(s.now, r, func(joined JoinResult) {
		if !isReceived() {
			return
		}
		c.MemberID, c.generation = joined.MemberID, joined.Generation
		if joined.Err != nil {
			s.rejoinAfter(c, joined.Err)
			return
		}
		if joined.Generation < s.lastGeneration {
			s.t.Fatalf("generation %d follows %d", joined.Generation, s.lastGeneration)
		}
		s.lastGeneration = joined.Generation
		c.next = func() { s.sync(c, joined.Members) }
	})
}

func (s *simulation) sync(c *simulatedClient, members []MemberDescription) {
	r := &SyncRequest{Identity: c.Identity, Generation: c.generation, Assignments: make(map[string][]byte)}
	for _, m := range members {
		r.Assignments[m.MemberID] = fmt.Append(nil, c.generation)
	}
	isReceived := s.expect(c)
	s.group.Sync(s.now, r, func(synced SyncResult) {
		switch {
		case !isReceived():
		case synced.Err != nil:
			s.rejoinAfter(c, synced.Err)
		default:
			check(s.t, "generation of the assignment", string(synced.Assignment), fmt.Sprint(c.generation))
			c.next = func() {
				if err := s.group.Heartbeat(s.now, c.Identity, c.generation); err != nil {
					s.rejoinAfter(c, err)
				}
			}
		}
	})
}

// failOver replaces the group by its stored state. Waiting clients lose their requests.
func (s *simulation) failOver() {
	restored, err := Restore(s.group.config, s.now, s.stored)
	check(s.t, "restore", err, nil)
	s.group, s.waiting = restored, 0
	for _, c := range s.clients {
		if c.next == nil && !c.isDown {
			c.next = func() { s.join(c) }
		}
	}
}

// afterCall stores the group and checks its totals.
func (s *simulation) afterCall() {
	g := s.group
	hasChanges := g.needsSnapshot
	s.stored = storeChanges(g, s.stored)
	if hasChanges {
		restored, err := Restore(g.config, s.now, s.stored)
		check(s.t, "restore", err, nil)
		check(s.t, "stored header", string(restored.encodeHeader()), string(g.encodeHeader()))
		for i, m := range restored.members {
			check(s.t, "stored profile", string(m.encodeProfile()), string(g.members[i].encodeProfile()))
			check(s.t, "stored assignment", string(m.assignment), string(g.members[i].assignment))
		}
	}
	waiting, joined, bytes := 0, 0, int64(0)
	for _, m := range g.members {
		bytes += m.memoryBytes()
		if m.onJoined != nil {
			joined++
		}
		if m.isWaiting() {
			waiting++
		} else if m.expiresAt < g.NextDeadline() {
			s.t.Fatal("a session ends before NextDeadline")
		}
	}
	for id := range g.pendingIDs {
		bytes += int64(entryOverheadBytes + len(id))
	}
	for topic := range g.subscribers {
		bytes += int64(entryOverheadBytes + len(topic))
	}
	check(s.t, "waiting requests", waiting, s.waiting)
	check(s.t, "joined members", g.joinedCount, joined)
	check(s.t, "memory", g.memoryBytes, bytes)
	check(s.t, "indexed members", len(g.byID), len(g.members))
	check(s.t, "is empty", g.State() == Empty, len(g.members) == 0)
}

func (s *simulation) advance(d time.Duration) {
	s.now += d
	s.group.Expire(s.now)
	s.afterCall()
}

func (s *simulation) step(c *simulatedClient) {
	if c.next != nil {
		c.next()
		s.afterCall()
	}
}

func (s *simulation) disturb() {
	c := s.clients[s.random.IntN(len(s.clients))]
	switch n := s.random.IntN(100); {
	case n < 3:
		s.restart(c)
	case n < 6:
		if n == 3 && c.MemberID != "" {
			s.group.Leave(s.now, []Identity{c.Identity})
			s.afterCall()
		}
		c.process++
		c.next, c.isDown = nil, true
	case n < 8 && s.stored != nil:
		s.failOver()
	case n < 20:
		s.advance(time.Duration(s.random.Int64N(int64(sessionTimeout / 2))))
	default:
		s.step(c)
	}
}

// Clients restart, crash, leave and pause while the coordinator fails over. When that ends, the group must
// become stable with exactly the running clients.
func TestSimulatedGroupsConverge(t *testing.T) {
	for seed := range uint64(150) {
		s := &simulation{t: t, random: rand.New(rand.NewPCG(seed, 0))}
		s.group = New(testConfig(time.Duration(seed%2) * time.Second))
		for _, instanceID := range []string{"", "", "", "s1", "s2"} {
			c := &simulatedClient{Identity: Identity{InstanceID: instanceID}}
			s.clients = append(s.clients, c)
			s.restart(c)
		}
		for range 300 {
			s.disturb()
		}
		for range 3 * rebalanceTimeout / time.Second {
			for _, c := range s.clients {
				s.step(c)
			}
			s.advance(time.Second)
		}
		running := 0
		for _, c := range s.clients {
			if !c.isDown {
				running++
				err := s.group.ValidateCommit(s.now, c.Identity, c.generation)
				check(t, fmt.Sprint("commit with seed ", seed), err, nil)
			}
		}
		check(t, fmt.Sprint("members with seed ", seed), s.group.MemberCount(), running)
		check(t, fmt.Sprint("is stable with seed ", seed), s.group.State() == Stable, running > 0)
	}
}
