package classic

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"testing"
	"time"
)

const (
	sessionTimeout   = 10 * time.Second
	rebalanceTimeout = 30 * time.Second
)

func testConfig(initialDelay time.Duration) Config {
	ids := 0
	return Config{
		InitialDelay: initialDelay,
		MaxBytes:     1 << 20,
		AllowsGrowth: func(int64) bool { return true },
		NewID: func() string {
			ids++
			return fmt.Sprint(ids)
		},
	}
}

func subscription(topics ...string) []byte {
	b := binary.BigEndian.AppendUint32([]byte{0, 0}, uint32(len(topics)))
	for _, topic := range topics {
		b = append(binary.BigEndian.AppendUint16(b, uint16(len(topic))), topic...)
	}
	return b
}

func joinRequest(who Identity, protocols ...string) *JoinRequest {
	r := &JoinRequest{
		Identity: who, ClientID: "c", ProtocolType: ConsumerProtocolType,
		SessionTimeout: sessionTimeout, RebalanceTimeout: rebalanceTimeout,
	}
	for _, name := range protocols {
		r.Protocols = append(r.Protocols, Protocol{name, subscription("orders")})
	}
	return r
}

// A fixture drives a group. The results of join and sync are filled in when the group responds.
type fixture struct {
	*Group
	t   *testing.T
	now time.Duration
}

func newFixture(t *testing.T) *fixture { return &fixture{Group: New(testConfig(0)), t: t} }

func (f *fixture) join(r *JoinRequest) *JoinResult {
	result := new(JoinResult)
	f.Join(f.now, r, func(got JoinResult) { *result = got })
	return result
}

func (f *fixture) sync(joined *JoinResult, assignments map[string][]byte) *SyncResult {
	result := new(SyncResult)
	r := &SyncRequest{Identity: Identity{MemberID: joined.MemberID}, Generation: joined.Generation}
	r.Assignments = assignments
	f.Sync(f.now, r, func(got SyncResult) { *result = got })
	return result
}

func (f *fixture) heartbeat(joined *JoinResult) error {
	return f.Heartbeat(f.now, Identity{MemberID: joined.MemberID}, joined.Generation)
}

// advance moves the clock in steps of a second, during which the given members send heartbeats.
func (f *fixture) advance(d time.Duration, alive ...*JoinResult) {
	for end := f.now + d; f.now < end; {
		for _, joined := range alive {
			f.heartbeat(joined)
		}
		f.now += time.Second
		f.Expire(f.now)
	}
}

// formPair returns the leader and the follower of a stable group in generation 2.
func (f *fixture) formPair(leaderInstance, followerInstance string) (leader, follower *JoinResult) {
	first := f.join(joinRequest(Identity{InstanceID: leaderInstance}, "range"))
	follower = f.join(joinRequest(Identity{InstanceID: followerInstance}, "range"))
	leader = f.join(joinRequest(Identity{first.MemberID, leaderInstance}, "range"))
	waiting := f.sync(follower, nil)
	f.sync(leader, map[string][]byte{leader.MemberID: []byte("a"), follower.MemberID: []byte("b")})
	check(f.t, "assignment of the follower", string(waiting.Assignment), "b")
	check(f.t, "members that the leader sees", len(leader.Members), 2)
	check(f.t, "members that the follower sees", len(follower.Members), 0)
	check(f.t, "state", f.State(), Stable)
	return leader, follower
}

func check[T comparable](t *testing.T, name string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", name, got, want)
	}
}

func TestNewMemberFetchesItsID(t *testing.T) {
	f := newFixture(t)
	r := joinRequest(Identity{}, "range")
	r.RequiresMemberID = true
	assigned, abandoned := f.join(r), f.join(r)
	check(t, "error", assigned.Err, ErrMemberIDRequired)
	joined := f.join(joinRequest(Identity{MemberID: assigned.MemberID}, "range"))
	check(t, "generation while another ID is pending", joined.Generation, 0)
	f.advance(sessionTimeout)
	check(t, "generation", joined.Generation, 1)
	check(t, "expired ID", f.join(joinRequest(Identity{MemberID: abandoned.MemberID}, "range")).Err, ErrUnknownMember)
}

func TestFirstRebalanceWaitsForFurtherMembers(t *testing.T) {
	f := &fixture{Group: New(testConfig(3 * time.Second)), t: t}
	first := f.join(joinRequest(Identity{}, "range"))
	f.advance(2 * time.Second)
	f.join(joinRequest(Identity{}, "range"))
	f.advance(2 * time.Second)
	check(t, "state", f.State(), PreparingRebalance)
	f.advance(time.Second)
	check(t, "members of generation 1", len(first.Members), 2)
}

func TestMembersVoteForACommonProtocol(t *testing.T) {
	f := &fixture{Group: New(testConfig(time.Second)), t: t}
	leader := f.join(joinRequest(Identity{}, "range", "sticky", "own"))
	f.join(joinRequest(Identity{}, "own", "sticky", "range"))
	f.join(joinRequest(Identity{}, "sticky", "sticky", "range"))
	check(t, "no common protocol", f.join(joinRequest(Identity{}, "own")).Err, ErrInconsistentProtocol)
	worker := joinRequest(Identity{}, "range")
	worker.ProtocolType = "connect"
	check(t, "another type", f.join(worker).Err, ErrInconsistentProtocol)
	f.advance(time.Second)
	check(t, "protocol", leader.Protocol, "sticky")
}

func TestTimeoutsRemoveMembers(t *testing.T) {
	t.Run("session", func(t *testing.T) {
		f := newFixture(t)
		leader, follower := f.formPair("", "")
		f.advance(sessionTimeout, follower)
		check(t, "silent member", f.heartbeat(leader), ErrUnknownMember)
		check(t, "other member", f.heartbeat(follower), ErrRebalanceInProgress)
	})
	t.Run("join", func(t *testing.T) {
		f := newFixture(t)
		dynamic, static := f.formPair("", "s")
		added := f.join(joinRequest(Identity{}, "range"))
		f.advance(rebalanceTimeout, dynamic, static)
		check(t, "leader", added.LeaderID, added.MemberID)
		check(t, "dynamic member", f.heartbeat(dynamic), ErrUnknownMember)
		check(t, "static member", f.heartbeat(static), ErrIllegalGeneration)
	})
	t.Run("sync", func(t *testing.T) {
		f := newFixture(t)
		leader := f.join(joinRequest(Identity{}, "range"))
		f.advance(rebalanceTimeout, leader)
		check(t, "state", f.State(), Empty)
	})
}

func TestRestartedStaticMemberKeepsItsAssignment(t *testing.T) {
	for _, canSkip := range []bool{false, true} {
		f := newFixture(t)
		former, follower := f.formPair("s", "")
		stored := storeChanges(f.Group, nil)
		r := joinRequest(Identity{InstanceID: "s"}, "range")
		r.CanSkipAssignment = canSkip
		restarted := f.join(r)
		check(t, "leads", restarted.LeaderID == restarted.MemberID, canSkip)
		check(t, "skips", restarted.SkipAssignment, canSkip)

		var err error
		f.Group, err = Restore(f.config, f.now, storeChanges(f.Group, stored))
		check(t, "restore", err, nil)
		check(t, "assignment", string(f.sync(restarted, nil).Assignment), "a")
		check(t, "other member", f.heartbeat(follower), nil)
		check(t, "former process", f.Heartbeat(f.now, Identity{former.MemberID, "s"}, 2), ErrFencedInstance)
		errs := f.Leave(f.now, []Identity{{InstanceID: "s"}, {InstanceID: "s"}, {}})
		check(t, "leave", slices.Equal(errs, []error{nil, ErrUnknownMember, ErrUnknownMember}), true)
	}
}

func TestOnlyTheCurrentGenerationCommits(t *testing.T) {
	f := newFixture(t)
	check(t, "outsider, empty group", f.ValidateCommit(f.now, Identity{}, -1), nil)
	leader, follower := f.formPair("", "")
	who := Identity{MemberID: leader.MemberID}
	check(t, "outsider", f.ValidateCommit(f.now, Identity{}, -1), ErrUnknownMember)
	f.Leave(f.now, []Identity{{MemberID: follower.MemberID}})
	check(t, "before joining again", f.ValidateCommit(f.now, who, 2), nil)
	f.join(joinRequest(who, "range"))
	check(t, "former generation", f.ValidateCommit(f.now, who, 2), ErrIllegalGeneration)
	check(t, "before the assignment", f.ValidateCommit(f.now, who, 3), ErrRebalanceInProgress)
}

func TestFullMemoryRejectsOnlyGrowth(t *testing.T) {
	f := newFixture(t)
	leader, follower := f.formPair("", "")
	f.config.AllowsGrowth = func(int64) bool { return false }
	check(t, "new member", f.join(joinRequest(Identity{}, "range")).Err, ErrGroupFull)
	for assignment, want := range map[string]error{"a": nil, "longer": ErrGroupFull} {
		leader = f.join(joinRequest(Identity{MemberID: leader.MemberID}, "range"))
		f.join(joinRequest(Identity{MemberID: follower.MemberID}, "range"))
		check(t, assignment, f.sync(leader, map[string][]byte{leader.MemberID: []byte(assignment)}).Err, want)
	}
}

// storeChanges applies the changes of g to entries, which may be nil, and returns the result.
func storeChanges(g *Group, entries map[string][]byte) map[string][]byte {
	g.TakeChanges(func(name string, value []byte) {
		if entries == nil {
			entries = make(map[string][]byte)
		}
		entries[name] = value
		if value == nil {
			delete(entries, name)
		}
	})
	return entries
}

func FuzzRestore(f *testing.F) {
	g := New(testConfig(0))
	g.Join(0, joinRequest(Identity{InstanceID: "s"}, "range", "sticky"), func(JoinResult) {})
	stored := storeChanges(g, nil)
	f.Add(stored["h"], stored["p1"], stored["a1"])
	f.Fuzz(func(t *testing.T, header, profile, assignment []byte) {
		entries := map[string][]byte{"h": header, "p1": profile, "a1": assignment}
		if g, err := Restore(testConfig(0), 0, entries); err == nil {
			g.Join(0, joinRequest(Identity{InstanceID: "s"}, "range"), func(JoinResult) {})
			g.Expire(time.Hour)
		}
	})
}

func TestDescriptionKeepsAssignmentsDuringARebalance(t *testing.T) {
	f := newFixture(t)
	f.formPair("", "")
	f.join(joinRequest(Identity{}, "range"))
	check(t, "state", f.State(), PreparingRebalance)
	assignedBytes := 0
	for _, m := range f.Describe().Members {
		assignedBytes += len(m.Assignment)
	}
	check(t, "bytes of the assignments", assignedBytes, 2)
}

// A negative generation would mean that the sender of a request is not a member.
func TestGenerationWrapsToOne(t *testing.T) {
	f := newFixture(t)
	f.generation = math.MaxInt32 - 1
	leader, _ := f.formPair("", "")
	check(t, "generation", leader.Generation, 1)
	check(t, "heartbeat", f.heartbeat(leader), nil)
}
