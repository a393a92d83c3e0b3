package share

import (
	"errors"
	"fmt"
	"maps"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/kafka/groups/consumer"
	"felix/core/golden"
)

const sessionTimeout = 45 * time.Second

// A fixture is a group with its catalog and its stored records.
type fixture struct {
	*Group
	t         *testing.T
	now       time.Duration
	streams   map[string]Topic
	stored    map[string][]byte
	hasMemory bool
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{t: t, streams: map[string]Topic{}, stored: map[string][]byte{}, hasMemory: true}
	f.Group = New(Config{
		SessionTimeout: sessionTimeout, HeartbeatInterval: 5 * time.Second, MaxBytes: 1 << 20,
		AllowsGrowth: func(int64) bool { return f.hasMemory },
		Lookup: func(name string) (Topic, bool) {
			topic, exists := f.streams[name]
			return topic, exists
		},
	})
	return f
}

func (f *fixture) setStream(name string, id byte, partitions int32) {
	f.streams[name] = Topic{name, uint64(id), consumer.TopicID{id}, partitions}
}

// store saves the group's changes, checks that they restore the same group, and returns their number.
func (f *fixture) store() (changes int) {
	f.t.Helper()
	f.TakeChanges(func(key string, value []byte) {
		changes++
		f.stored[key] = value
		if value == nil {
			delete(f.stored, key)
		}
	})
	restored, err := Restore(f.config, f.now, f.stored)
	if err != nil {
		f.t.Fatal(err)
	}
	if !reflect.DeepEqual(restored.Describe(), f.Describe()) || restored.MemoryBytes() != f.MemoryBytes() ||
		!maps.Equal(restored.Settings(), f.Settings()) {
		f.t.Fatalf("restored %+v, want %+v", restored.Describe(), f.Describe())
	}
	return changes
}

// beat sends a heartbeat after adding its pending topics, and compares the response with "epoch assignment".
func (f *fixture) beat(member string, epoch int32, names []string, want string) {
	f.t.Helper()
	h := &Heartbeat{MemberID: member, MemberEpoch: epoch, ClientID: "client", ClientHost: "/host", Names: names}
	pending, _ := f.PendingTopics(h)
	for _, topic := range pending {
		if err := f.AddTopic(topic.Topic); err != nil {
			f.t.Fatal(err)
		}
	}
	response, err := f.Heartbeat(f.now, h)
	got := fmt.Sprint(response.MemberEpoch)
	if rejection, ok := errors.AsType[*consumer.Error](err); ok {
		got = fmt.Sprint("error ", rejection.Code)
	}
	if response.Assignment != nil {
		got += " assigned"
	}
	for _, topic := range response.Assignment {
		got += fmt.Sprintf(" %s#%d*%d", topic.Name, topic.ID[0], topic.Partitions)
	}
	if got != want {
		f.t.Errorf("member %s with epoch %d got %q, want %q", member, epoch, got, want)
	}
}

func TestMembersFollowTheirTopics(t *testing.T) {
	f := newFixture(t)
	f.setStream("jobs", 1, 2)
	f.beat("a", 0, []string{"mail", "jobs", "jobs"}, "1 assigned jobs#1*2")
	f.beat("b", 0, []string{"jobs"}, "2 assigned jobs#1*2")
	f.store()
	f.beat("a", 1, nil, "1")
	if f.store() != 0 {
		t.Error("a heartbeat without a change has written a record")
	}

	f.setStream("mail", 2, 1)
	f.setStream("jobs", 1, 3)
	f.beat("a", 1, nil, "3 assigned jobs#1*3 mail#2*1")
	f.store()
	f.beat("a", 1, nil, "3 assigned jobs#1*3 mail#2*1") // The previous response was lost.
	f.beat("a", 2, nil, "error 110")
	f.beat("c", 2, nil, "error 25")

	delete(f.streams, "mail")
	f.setStream("jobs", 3, 1)
	f.beat("a", 3, nil, "4 assigned jobs#3*1")
	f.beat("a", 4, []string{}, "5 assigned")
	f.beat("a", -1, nil, "-1")
	f.RemoveDeletedTopics()
	f.store()
	if got := slices.Sorted(maps.Keys(f.stored)); !slices.Equal(got, []string{"h", "mb", "tjobs"}) {
		t.Errorf("the stored records are %q", got)
	}
}

func TestOnlyAddedPartitionsAreAssigned(t *testing.T) {
	f := newFixture(t)
	f.setStream("jobs", 2, 4)
	join := &Heartbeat{MemberID: "a", Names: []string{"jobs"}}
	if r, _ := f.Heartbeat(0, join); len(r.Assignment) != 0 || r.Interval != pendingInterval {
		t.Errorf("before the topic was added, the response is %+v", r)
	}
	for _, report := range []Topic{{"jobs", 2, [16]byte{}, 3}, {"jobs", 2, [16]byte{}, 2}, {"jobs", 1, [16]byte{}, 9}} {
		if err := f.AddTopic(report); err != nil {
			t.Fatal(err)
		}
	}
	if r, _ := f.Heartbeat(0, join); len(r.Assignment) != 1 || r.Assignment[0].Partitions != 3 {
		t.Errorf("the response is %+v, want the 3 partitions of the latest report", r)
	}
}

func TestSilentMembersExpireAndTopicsStay(t *testing.T) {
	f := newFixture(t)
	f.setStream("jobs", 1, 1)
	f.beat("a", 0, []string{"jobs"}, "1 assigned jobs#1*1")
	f.beat("b", 0, []string{"jobs"}, "2 assigned jobs#1*1")
	f.now = sessionTimeout - 1
	f.beat("b", 2, nil, "2")
	f.Expire(f.NextDeadline())
	f.beat("a", 1, nil, "error 25")
	f.Expire(f.NextDeadline())
	f.store()
	if f.State() != "Empty" || f.NextDeadline() != consumer.Never || !f.HasLastingState() {
		t.Errorf("the group is %+v, with the deadline %v", f.Describe(), f.NextDeadline())
	}
}

func TestLimitsRejectOnlyGrowth(t *testing.T) {
	f := newFixture(t)
	for i := range MaxMembers {
		f.beat(fmt.Sprint(i), 0, []string{"jobs"}, fmt.Sprint(i+1, " assigned"))
	}
	f.beat("another", 0, []string{"jobs"}, "error 81")
	f.store()
	f.hasMemory = false
	f.beat("0", 1, []string{"jobs", "mail"}, "error 81")
	if f.store() != 0 {
		t.Error("a rejected heartbeat has written a record")
	}
	f.beat("0", 1, []string{"mail"}, "1 assigned")
}

func TestRecordsKeepTheirFormat(t *testing.T) {
	f := newFixture(t)
	f.setStream("jobs", 7, 300)
	f.ChangeSettings(map[string]string{"a": "1", "b": "2", "c": "3"})
	f.ChangeSettings(map[string]string{"b": ""})
	f.beat("a", 0, []string{"jobs", "mail"}, "1 assigned jobs#7*300")
	f.store()
	var text strings.Builder
	for _, key := range slices.Sorted(maps.Keys(f.stored)) {
		fmt.Fprintf(&text, "%s %x\n", key, f.stored[key])
	}
	golden.Check(t, "testdata/records.txt", text.String())

	for key, value := range f.stored {
		if _, err := Restore(f.config, 0, map[string][]byte{key: value[:len(value)-1]}); err == nil {
			t.Errorf("record %q was accepted without its last byte", key)
		}
	}
}

func TestEpochWrapsToOne(t *testing.T) {
	f := newFixture(t)
	f.epoch = math.MaxInt32 - 1
	f.setStream("jobs", 1, 2)
	f.beat("a", 0, []string{"jobs"}, "2147483647 assigned jobs#1*2")
	f.beat("b", 0, []string{"jobs"}, "1 assigned jobs#1*2")
	f.store()
	f.beat("a", math.MaxInt32, nil, "2147483647")
}
