package consumer

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

// A simulatedClient follows the client's side of the protocol.
type simulatedClient struct {
	id       string
	instance *string
	epoch    int32
	names    []string
	owned    []Partition // the partitions that the client is consuming
	assigned []Partition // the last assignment received; owned follows it after a delay
	sendFull bool
	reported bool // the coordinator has received owned
}

type simulation struct {
	*fixture
	random   *rand.Rand
	assignor string
	clients  []*simulatedClient
	started  int
}

var simulatedTopics = []string{"a", "b", "c", "d"}

func (s *simulation) randomNames() []string {
	if s.random.IntN(2) == 0 {
		return simulatedTopics
	}
	return slices.DeleteFunc(slices.Clone(simulatedTopics), func(string) bool { return s.random.IntN(2) == 0 })
}

func (s *simulation) startClient(instance *string) {
	s.started++
	c := &simulatedClient{id: fmt.Sprint("m", s.started), instance: instance, names: s.randomNames()}
	s.clients = append(s.clients, c)
}

// heartbeat sends one heartbeat. With faults, the coordinator may fail before it commits the
// changes, and the response may be lost.
func (s *simulation) heartbeat(c *simulatedClient, faults bool) {
	h := &Heartbeat{MemberID: c.id, MemberEpoch: c.epoch, RebalanceTimeout: -1}
	if c.epoch == JoinEpoch || c.sendFull {
		h.InstanceID, h.Assignor, h.Names, h.RebalanceTimeout = c.instance, &s.assignor, c.names, testRebalanceTimeout
		c.reported = false
	}
	if !c.reported {
		h.Owned = append([]Partition{}, c.owned...)
	}
	if err := h.Validate(); err != nil {
		s.t.Fatal(err)
	}
	response, err := s.group.Heartbeat(s.now, h)
	c.sendFull = true
	if faults && s.random.IntN(25) == 0 {
		s.failOver()
		return
	}
	s.commit()
	if faults && s.random.IntN(25) == 0 {
		snapshot := func() string {
			g := s.group
			return fmt.Sprint(g.Describe().Members, g.epoch, g.members.MemoryBytes(), len(g.held))
		}
		before := snapshot()
		s.failOver()
		after := snapshot()
		if after != before {
			s.t.Fatalf("a failover changed the group from\n%s to\n%s", before, after)
		}
	}
	var rejection *Error
	switch {
	case faults && s.random.IntN(6) == 0:
	case errors.As(err, &rejection):
		if !slices.Contains([]Code{FencedMemberEpoch, UnknownMemberID, UnreleasedInstanceID}, rejection.Code) {
			s.t.Fatal(err)
		}
		c.epoch, c.owned, c.assigned = JoinEpoch, nil, nil
	default:
		c.epoch, c.sendFull, c.reported = response.MemberEpoch, false, true
		if response.Assignment != nil {
			c.assigned = response.Assignment
		}
	}
}

func (c *simulatedClient) applyAssignment() {
	if !slices.Equal(c.owned, c.assigned) {
		c.owned, c.reported = c.assigned, false
	}
}

// advance lets time pass. A client that was removed for a timeout has noticed that timeout itself.
func (s *simulation) advance(d time.Duration) {
	s.now += d
	before := s.group.Describe().Members
	s.group.Expire(s.now)
	s.commit()
	for _, c := range s.clients {
		wasMember := slices.ContainsFunc(before, func(m MemberDescription) bool { return m.ID == c.id })
		if wasMember && s.group.members.Get(c.id) == nil {
			c.owned, c.assigned = nil, nil
		}
	}
}

func (s *simulation) step() {
	if len(s.clients) == 0 {
		s.startClient(nil)
	}
	i := s.random.IntN(len(s.clients))
	c := s.clients[i]
	topic := simulatedTopics[s.random.IntN(len(simulatedTopics))]
	switch n := s.random.IntN(100); {
	case n < 55:
		s.heartbeat(c, true)
	case n < 75:
		// After a lost response, the last assignment may have been withdrawn, so the client waits.
		if !c.sendFull {
			c.applyAssignment()
		}
	case n < 83:
		s.advance(time.Duration(s.random.IntN(4000)) * time.Millisecond)
	case n < 86:
		s.startClient(nil)
	case n < 88:
		s.startClient(new(fmt.Sprint("instance", s.started)))
	case n < 92: // The client crashes, leaves or restarts.
		s.clients = slices.Delete(s.clients, i, i+1)
		leave := &Heartbeat{MemberID: c.id, MemberEpoch: LeaveEpoch, InstanceID: c.instance}
		if c.instance != nil {
			leave.MemberEpoch = LeaveStaticEpoch
			s.startClient(c.instance)
		}
		if n > 88 {
			_, _ = s.group.Heartbeat(s.now, leave) // fails if the member has expired
			s.commit()
		}
	case n < 95:
		c.names, c.sendFull = s.randomNames(), true
	case n < 97:
		s.createTopic(topic, 1+s.random.Int32N(9))
	case n < 98:
		delete(s.topics, topic)
	default:
		s.growTopic(topic, 2)
	}
}

// checkSafety fails if two clients consume a partition, or if a client with an outdated epoch can
// commit for a partition that another client consumes. It returns the consumer of each partition.
func (s *simulation) checkSafety() map[Partition]*simulatedClient {
	owners := map[Partition]*simulatedClient{}
	for _, c := range s.clients {
		for _, p := range c.owned {
			if other := owners[p]; other != nil {
				s.t.Fatalf("%s and %s both consume %v", other.id, c.id, p)
			}
			owners[p] = c
		}
	}
	for p, owner := range owners {
		for _, c := range s.clients {
			m := s.group.members.Get(c.id)
			hasOldEpoch := c != owner && m != nil && m.epoch != c.epoch
			if hasOldEpoch && s.group.CheckCommit(c.id, c.epoch, slices.Values([]Partition{p})) == nil {
				s.t.Fatalf("%s may commit %v, which %s consumes, with an old epoch", c.id, p, owner.id)
			}
		}
	}
	return owners
}

func (s *simulation) checkConvergence() {
	// Crashed members expire during the first rounds.
	for range 2 * testSessionTimeout / testInterval {
		for _, c := range s.clients {
			s.heartbeat(c, false)
			c.applyAssignment()
			s.checkSafety()
		}
		s.advance(testInterval)
	}
	state, members := s.group.State(), s.group.MemberCount()
	if members != len(s.clients) || state != "Stable" && members > 0 {
		s.t.Fatalf("the group is %s with %d members, want Stable with %d", state, members, len(s.clients))
	}
	owners := s.checkSafety()
	subscribed := 0
	for name, topic := range s.topics {
		for _, c := range s.clients {
			for index := range topic.Partitions {
				owner := owners[Partition{topic.ID, index}]
				switch {
				case !slices.Contains(c.names, name):
				case owner == nil || !slices.Contains(owner.names, name):
					s.t.Fatalf("partition %d of %s has the owner %+v", index, name, owner)
				case s.assignor == Uniform && len(owner.owned) > len(c.owned)+1:
					s.t.Fatalf("%s has %d partitions and %s has %d", owner.id, len(owner.owned), c.id, len(c.owned))
				}
			}
		}
		if s.group.members.Subscribers()[name] > 0 {
			subscribed += int(topic.Partitions)
		}
	}
	if len(owners) != subscribed {
		s.t.Fatalf("the clients consume %d partitions, want %d", len(owners), subscribed)
	}
}

func TestSimulatedGroupsAreSafeAndConverge(t *testing.T) {
	for seed := range uint64(simulationSeeds) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			s := &simulation{fixture: newFixture(t), random: rand.New(rand.NewPCG(seed, 0)), assignor: Uniform}
			if seed%4 == 0 {
				s.assignor = Range
			}
			s.createTopic("a", 7)
			s.createTopic("b", 3)
			for range 400 {
				s.step()
				s.checkSafety()
			}
			s.checkConvergence()
		})
	}
}
