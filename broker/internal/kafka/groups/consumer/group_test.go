package consumer

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	testSessionTimeout   = 45 * time.Second
	testRebalanceTimeout = 20 * time.Second
	testInterval         = 5 * time.Second
	simulationSeeds      = 24
)

// A fixture is a group with its catalog, its clock and its committed state.
type fixture struct {
	t         *testing.T
	group     *Group
	now       time.Duration
	topics    map[string]Topic
	created   byte
	committed map[string][]byte
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{t: t, committed: map[string][]byte{}, topics: map[string]Topic{}}
	f.group = New(Config{
		SessionTimeout: testSessionTimeout, HeartbeatInterval: testInterval, MaxMembers: 100,
		MaxBytes: 1 << 20, AllowsGrowth: func(int64) bool { return true },
		Lookup: func(name string) (Topic, bool) {
			topic, exists := f.topics[name]
			return topic, exists
		},
	})
	f.commit()
	return f
}

// commit stores the group's changes and returns the number of records that it wrote or deleted.
func (f *fixture) commit() (records int) {
	f.group.TakeChanges(func(key string, value []byte) {
		records++
		if value == nil {
			delete(f.committed, key)
		} else {
			f.committed[key] = value
		}
	})
	return records
}

// failOver replaces the group with its committed state.
func (f *fixture) failOver() {
	f.t.Helper()
	restored, err := Restore(f.group.config, f.now, f.committed)
	if err != nil {
		f.t.Fatal(err)
	}
	f.group = restored
}

func (f *fixture) createTopic(name string, partitions int32) {
	f.created++
	f.topics[name] = Topic{name, TopicID{name[0], f.created}, partitions}
}

func (f *fixture) growTopic(name string, added int32) {
	if topic, exists := f.topics[name]; exists {
		topic.Partitions += added
		f.topics[name] = topic
	}
}

// partitions parses a list such as "a0 b2".
func (f *fixture) partitions(list string) []Partition {
	partitions := []Partition{}
	for p := range strings.FieldsSeq(list) {
		partitions = append(partitions, Partition{f.topics[p[:1]].ID, int32(p[1] - '0')})
	}
	return partitions
}

func join(id string, names ...string) *Heartbeat {
	return &Heartbeat{
		MemberID: id, RebalanceTimeout: testRebalanceTimeout, Names: append([]string{}, names...), Owned: []Partition{},
	}
}

func beat(id string, epoch int32, owned []Partition) *Heartbeat {
	return &Heartbeat{MemberID: id, MemberEpoch: epoch, RebalanceTimeout: -1, Owned: owned}
}

func static(instance string, h *Heartbeat) *Heartbeat {
	h.InstanceID = &instance
	return h
}

func (f *fixture) send(h *Heartbeat) (Response, error) {
	if err := h.Validate(); err != nil {
		return Response{}, err
	}
	f.now += time.Millisecond
	defer f.commit()
	return f.group.Heartbeat(f.now, h)
}

// expect sends a heartbeat and compares the epoch and the assignment with a text such as "3: a0 a1".
func (f *fixture) expect(h *Heartbeat, want string) Response {
	f.t.Helper()
	response, err := f.send(h)
	if err != nil {
		f.t.Fatal(err)
	}
	got := fmt.Sprint(response.MemberEpoch)
	if response.Assignment != nil {
		got += ":"
	}
	for _, p := range response.Assignment {
		got += fmt.Sprintf(" %c%d", p.Topic[0], p.Index)
	}
	if got != want {
		f.t.Fatalf("member %s got %q, want %q", h.MemberID, got, want)
	}
	return response
}

func (f *fixture) expectError(h *Heartbeat, want Code) {
	f.t.Helper()
	before := fmt.Sprint(f.group.Describe())
	_, err := f.send(h)
	expectCode(f.t, err, want)
	if after := fmt.Sprint(f.group.Describe()); after != before {
		f.t.Fatalf("a rejected heartbeat changed the group from\n%s to\n%s", before, after)
	}
}

func expectCode(t *testing.T, err error, want Code) {
	t.Helper()
	var got Code
	if rejection, ok := errors.AsType[*Error](err); ok {
		got = rejection.Code
	}
	if got != want {
		t.Fatalf("got code %d (%v), want %d", got, err, want)
	}
}

// newRevokingFixture returns a group in which member x has been told to give a2 and a3 to member y.
func newRevokingFixture(t *testing.T) *fixture {
	f := newFixture(t)
	f.createTopic("a", 4)
	f.expect(join("x", "a"), "2: a0 a1 a2 a3")
	f.expect(join("y", "a"), "3:")
	f.expect(beat("x", 2, nil), "2: a0 a1")
	return f
}

func TestPartitionsAreRevokedBeforeTheyAreAssigned(t *testing.T) {
	f := newRevokingFixture(t)
	f.expect(beat("x", 2, f.partitions("a0 a1 a2")), "2")
	f.now += testInterval
	if got := f.expect(beat("y", 3, nil), "3").Interval; got != minRebalanceInterval {
		t.Errorf("a waiting member has the interval %v, want %v", got, minRebalanceInterval)
	}
	f.expect(beat("x", 2, f.partitions("a0 a1")), "3")
	if got := f.expect(beat("y", 3, nil), "3: a2 a3").Interval; got != testInterval {
		t.Errorf("a reconciled member has the interval %v, want %v", got, testInterval)
	}
}

func TestEpochsFenceMembers(t *testing.T) {
	f := newRevokingFixture(t)
	expectCode(t, f.group.CheckCommit("x", 2, slices.Values(f.partitions("a3"))), 0)
	f.expect(beat("x", 2, f.partitions("a0 a1")), "3")

	f.expect(beat("x", 2, f.partitions("a0 a1")), "3")
	f.expectError(beat("x", 2, f.partitions("a0 a2")), FencedMemberEpoch)
	f.expectError(beat("x", 2, nil), FencedMemberEpoch)
	f.expectError(beat("x", 1, f.partitions("")), FencedMemberEpoch)
	f.expectError(beat("x", 4, nil), FencedMemberEpoch)
	f.expectError(beat("z", 3, nil), UnknownMemberID)
	f.expect(join("x", "a"), "3: a0 a1")

	expectCode(t, f.group.CheckCommit("x", 2, slices.Values(f.partitions("a0"))), 0)
	expectCode(t, f.group.CheckCommit("x", 2, slices.Values(f.partitions("a0 a3"))), StaleMemberEpoch)
	expectCode(t, f.group.CheckCommit("x", 1, slices.Values(f.partitions("a0"))), StaleMemberEpoch)
	expectCode(t, f.group.CheckCommit("x", 4, slices.Values(f.partitions("a0"))), StaleMemberEpoch)
	expectCode(t, f.group.CheckCommit("", -1, slices.Values(f.partitions("a0"))), UnknownMemberID)
	expectCode(t, f.group.CheckFetch("x", 3), 0)
	expectCode(t, f.group.CheckFetch("x", 2), StaleMemberEpoch)
	expectCode(t, f.group.CheckFetch("z", 3), UnknownMemberID)
	expectCode(t, f.group.CheckFetch("", -1), 0)

	f.expect(beat("x", LeaveEpoch, nil), "-1")
	f.expect(beat("y", LeaveEpoch, nil), "-1")
	expectCode(t, f.group.CheckCommit("", -1, slices.Values(f.partitions("a0"))), 0)
}

func TestTimeoutsRemoveMembers(t *testing.T) {
	f := newRevokingFixture(t)
	f.now += testRebalanceTimeout
	f.expect(beat("x", 2, nil), "2")
	f.group.Expire(f.now)
	f.expectError(beat("x", 2, nil), UnknownMemberID)
	f.expect(beat("y", 3, nil), "4: a0 a1 a2 a3")
	f.group.Expire(f.now + testSessionTimeout - 1)
	if state := f.group.State(); state != "Stable" {
		t.Errorf("the group is %s before the session timeout", state)
	}
	f.group.Expire(f.now + testSessionTimeout)
	if state := f.group.State(); state != "Empty" {
		t.Errorf("the group is %s after the session timeout", state)
	}
}

func TestStaticMemberReturnsWithoutRebalance(t *testing.T) {
	f := newFixture(t)
	f.createTopic("a", 2)
	f.expect(static("i", join("x", "a")), "2: a0 a1")
	f.expect(static("i", join("x", "a")), "2: a0 a1")
	f.expectError(static("i", join("y", "a")), UnreleasedInstanceID)
	f.expectError(static("j", beat("x", 2, nil)), UnknownMemberID)
	f.expect(static("i", beat("x", LeaveStaticEpoch, nil)), "-2")
	f.failOver()
	f.expect(static("i", join("y", "a")), "2: a0 a1")
	f.expectError(static("i", beat("x", 2, nil)), FencedInstanceID)
	f.expectError(static("i", beat("x", LeaveEpoch, nil)), FencedInstanceID)
}

func TestAssignmentFollowsTopics(t *testing.T) {
	f := newFixture(t)
	h := join("x", "a")
	h.Regex, h.Matches = new("b.*"), []string{}
	f.expect(h, "2:")
	f.createTopic("a", 1)
	f.expect(beat("x", 2, nil), "3: a0")
	f.growTopic("a", 1)
	f.expect(beat("x", 3, nil), "4: a0 a1")
	f.createTopic("a", 1)
	f.expect(beat("x", 4, nil), "4:")
	f.expect(beat("x", 4, f.partitions("")), "5: a0")

	f.createTopic("b", 1)
	h = beat("x", 5, nil)
	h.Matches = []string{"b"}
	f.expect(h, "6: a0 b0")
	delete(f.topics, "a")
	f.expect(beat("x", 6, nil), "6: b0")
	h = beat("x", 6, f.partitions(""))
	h.Regex = new("")
	f.expect(h, "8:")
}

func TestInvalidHeartbeatsAreRejected(t *testing.T) {
	f := newFixture(t)
	for want, changes := range map[Code][]func(*Heartbeat){
		InvalidRequest: {
			func(h *Heartbeat) { h.MemberID = "" },
			func(h *Heartbeat) { h.RackID = new(strings.Repeat("r", MaxIDBytes+1)) },
			func(h *Heartbeat) { h.MemberEpoch = LeaveStaticEpoch },
			func(h *Heartbeat) { h.MemberEpoch = -3 },
			func(h *Heartbeat) { h.RebalanceTimeout = -1 },
			func(h *Heartbeat) { h.Owned = nil },
			func(h *Heartbeat) { h.Names = nil },
			func(h *Heartbeat) { h.Names = make([]string, MaxTopics+1) },
		},
		UnsupportedAssignor: {func(h *Heartbeat) { h.Assignor = new("sticky") }},
	} {
		for _, change := range changes {
			h := join("x", "a")
			change(h)
			f.expectError(h, want)
		}
	}
	f.group.config.MaxMembers = 1
	f.expect(join("x", "a"), "2:")
	f.expectError(join("y", "a"), GroupMaxSizeReached)
	f.createTopic("b", 20_000)
	f.expectError(join("x", "b"), GroupMaxSizeReached)
	f.group.config.AllowsGrowth = func(int64) bool { return false }
	f.expectError(join("x", "a", "c"), GroupMaxSizeReached)
	f.expect(join("x"), "3:")
}

func TestRegexMatchesWholeNames(t *testing.T) {
	names := []string{"a", "ab", "b", "ba", strings.Repeat("c", 20_000)}
	for expression, want := range map[string]string{"a|b": "[a b]", "a.*": "[a ab]", `\Qa`: "[a]", "x": "[]"} {
		if got, err := MatchTopics(expression, names); err != nil || fmt.Sprint(got) != want {
			t.Errorf("%s matches %v (error %v), want %s", expression, got, err, want)
		}
	}
	for _, expression := range []string{
		"(", "a)|(b", "(?=a)", strings.Repeat("a", MaxRegexBytes+1), strings.Repeat("a{999}", 9), "(c?){999}(c?){999}",
	} {
		_, err := MatchTopics(expression, names)
		expectCode(t, err, InvalidRegularExpression)
	}
}

func TestLargeGroupsPauseBetweenAssignments(t *testing.T) {
	f := newFixture(t)
	f.createTopic("a", 2*freeWork)
	if _, err := f.send(join("x", "a")); err != nil {
		t.Fatal(err)
	}
	f.expect(join("y", "a"), "2:")
	if state := f.group.State(); state != "Assigning" {
		t.Errorf("the group is %s, want Assigning", state)
	}
	f.now += time.Second
	f.expect(beat("y", 2, nil), "3")
}

func TestRangeAssignorKeepsPartitionsTogether(t *testing.T) {
	f := newFixture(t)
	f.createTopic("a", 3)
	f.createTopic("b", 3)
	h := join("x", "a", "b")
	h.Assignor = new(Range)
	f.expect(h, "2: a0 a1 a2 b0 b1 b2")
	f.expect(join("y", "a", "b"), "3:")
	f.expect(beat("x", 2, f.partitions("")), "3: a0 a1 b0 b1")
	f.expect(beat("y", 3, nil), "3: a2 b2")
}

func TestUniformAssignorMovesFewestPartitions(t *testing.T) {
	f := newFixture(t)
	f.createTopic("a", 31)
	f.createTopic("b", 7)
	previous := map[string][]Partition{}
	for members := 1; members <= 45; members++ {
		id := fmt.Sprint("m", members*7%46)
		if _, err := f.send(join(id, "a", "b")); err != nil {
			t.Fatal(err)
		}
		for _, m := range f.group.Describe().Members {
			gained := slices.ContainsFunc(m.Target, func(p Partition) bool { return !contains(previous[m.ID], p) })
			extra := len(m.Target) - 38/members
			if m.ID == id && extra != 0 || m.ID != id && (gained || extra < 0 || extra > 1) {
				t.Fatalf("with %d members, %s went from %v to %v", members, m.ID, previous[m.ID], m.Target)
			}
			previous[m.ID] = m.Target
		}
	}
}

func TestDescriptionShowsUnreleasedPartitionsAndSettlesWhenEmpty(t *testing.T) {
	f := newFixture(t)
	f.createTopic("a", 2)
	f.expect(join("x", "a"), "2: a0 a1")
	f.expect(join("y", "a"), "3:")
	f.expect(beat("x", 2, nil), "2: a0")
	if got := f.group.Describe().Members[0].Assigned; len(got) != 2 {
		t.Fatalf("before the release, the member is described with the partitions %v, want both", got)
	}
	f.expect(beat("x", LeaveEpoch, nil), "-1")
	f.expect(beat("y", LeaveEpoch, nil), "-1")
	if d := f.group.Describe(); d.AssignmentEpoch != d.Epoch {
		t.Fatalf("the empty group has the epoch %d and the assignment epoch %d", d.Epoch, d.AssignmentEpoch)
	}
}

func TestShrinkPreservesARebalanceAndUncommittedChanges(t *testing.T) {
	f := newFixture(t)
	f.createTopic("a", 4)
	_, err := f.group.Heartbeat(f.now, static("i", join("x", "a")))
	expectCode(t, err, 0)
	f.group.Shrink()
	f.commit()
	f.failOver()
	f.expect(join("y", "a"), "3:")
	f.expect(beat("x", 2, nil), "2: a0 a1")

	before := f.group.MemoryBytes()
	f.group.Shrink()
	if after := f.group.MemoryBytes(); after != before {
		t.Errorf("the charged memory changed from %d to %d bytes", before, after)
	}
	f.expectError(static("i", join("z", "a")), UnreleasedInstanceID)
	f.expect(beat("y", 3, nil), "3")
	f.expect(beat("x", 2, f.partitions("a0 a1")), "3")
	f.expect(beat("y", 3, nil), "3: a2 a3")
}

func TestEpochWrapsToOne(t *testing.T) {
	f := newFixture(t)
	f.group.epoch = math.MaxInt32 - 1
	f.createTopic("a", 2)
	f.expect(join("x", "a"), "2147483647: a0 a1")
	f.expect(join("y", "a"), "1:")
	f.expect(beat("x", math.MaxInt32, nil), "2147483647: a0")
	f.expect(beat("x", math.MaxInt32, f.partitions("a0")), "1")
	f.expect(beat("y", 1, nil), "1: a1")
	f.failOver()
	expectCode(t, f.group.CheckCommit("x", 1, slices.Values(f.partitions("a0"))), 0)
}
