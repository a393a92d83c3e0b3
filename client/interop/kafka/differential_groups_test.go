package kafka

import (
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// A member is the state of a group member that its requests repeat.
type member struct {
	group, alias string
	id           string
	instanceID   *string
	generation   int32 // or the epoch in the consumer protocol
	protocols    []string
}

func newMember(group, alias string) *member {
	return &member{group: group, alias: alias, protocols: []string{"range", "sticky"}}
}

// noMember returns a client that only stores offsets.
func noMember(group string) *member { return &member{group: group, generation: -1} }

// but returns a changed copy of m.
func (m member) but(change func(*member)) *member { return with(&m, change) }

func withUnknownID(m *member)        { m.id = "unknown" }
func withLaterGeneration(m *member)  { m.generation += 5 }
func withFormerGeneration(m *member) { m.generation-- }
func withUnknownGroup(m *member)     { m.group = "unknown" }

// groupName is like name, but keeps the empty name.
func (s *session) groupName(short string) string {
	if short == "" {
		return ""
	}
	return s.name(short)
}

func (s *session) findCoordinator(keyType int8, keys ...string) *kmsg.FindCoordinatorRequest {
	return versioned(s, &kmsg.FindCoordinatorRequest{
		CoordinatorType: keyType, CoordinatorKey: keys[0], CoordinatorKeys: keys,
	})
}

// awaitCoordinator waits until the broker has created and loaded its store of groups.
func (s *session) awaitCoordinator() {
	s.await("the coordinator", func() bool {
		s.send(s.findCoordinator(0, s.name("g")))
		return s.send(s.describeGroups("g")).(*kmsg.DescribeGroupsResponse).Groups[0].State == "Dead"
	})
}

func (s *session) join(m *member) *kmsg.JoinGroupRequest {
	r := versioned(s, &kmsg.JoinGroupRequest{
		Group: s.groupName(m.group), MemberID: m.id, InstanceID: m.instanceID, ProtocolType: "consumer",
		SessionTimeoutMillis: 300_000, RebalanceTimeoutMillis: 300_000,
	})
	metadata := (&kmsg.ConsumerMemberMetadata{Topics: []string{s.name("t")}, UserData: []byte(m.alias)}).AppendTo(nil)
	for _, name := range m.protocols {
		r.Protocols = append(r.Protocols, kmsg.JoinGroupRequestProtocol{Name: name, Metadata: metadata})
	}
	return r
}

func (s *session) setMemberID(m *member, id string) {
	m.id = id
	if id != "" {
		s.aliases[id] = m.alias
	}
}

// beginJoin sends JoinGroup, after a first request for a member ID if the version needs it. The result waits for
// the response and updates m.
func (s *session) beginJoin(step string, m *member) func() {
	request := s.join(m)
	if m.id == "" && m.instanceID == nil && request.Version >= 4 {
		response := s.send(request).(*kmsg.JoinGroupResponse)
		s.setMemberID(m, response.MemberID)
		s.record(step+" without an ID", request, response)
		request = s.join(m)
	}
	finish := s.begin(request)
	return func() {
		response := finish()
		if joined, ok := response.(*kmsg.JoinGroupResponse); ok {
			s.setMemberID(m, joined.MemberID)
			m.generation = joined.Generation
		}
		s.record(step, request, response)
	}
}

// awaitRebalance waits until a JoinGroup request of another member has arrived. It names the ID of that member,
// which may appear in other responses before its own.
func (s *session) awaitRebalance(joining *member) {
	s.await("a rebalance", func() bool {
		group := s.send(s.describeGroups(joining.group)).(*kmsg.DescribeGroupsResponse).Groups[0]
		for _, described := range group.Members {
			if s.aliases[described.MemberID] == "" {
				s.setMemberID(joining, described.MemberID)
			}
		}
		return group.State == "PreparingRebalance"
	})
}

// sync returns a request with an assignment for each of the assigned members.
func (s *session) sync(m *member, assigned ...*member) *kmsg.SyncGroupRequest {
	r := versioned(s, &kmsg.SyncGroupRequest{
		Group: s.groupName(m.group), MemberID: m.id, InstanceID: m.instanceID, Generation: m.generation,
		ProtocolType: new("consumer"), Protocol: new("range"),
	})
	for _, other := range assigned {
		r.GroupAssignment = append(r.GroupAssignment,
			kmsg.SyncGroupRequestGroupAssignment{MemberID: other.id, MemberAssignment: []byte("for " + other.alias)})
	}
	return r
}

func (s *session) heartbeat(m *member) *kmsg.HeartbeatRequest {
	return versioned(s, &kmsg.HeartbeatRequest{
		Group: s.groupName(m.group), MemberID: m.id, InstanceID: m.instanceID, Generation: m.generation,
	})
}

func (s *session) leave(members ...*member) *kmsg.LeaveGroupRequest {
	r := versioned(s, &kmsg.LeaveGroupRequest{Group: s.groupName(members[0].group), MemberID: members[0].id})
	for _, m := range members {
		r.Members = append(r.Members, kmsg.LeaveGroupRequestMember{MemberID: m.id, InstanceID: m.instanceID})
	}
	return r
}

func (s *session) commit(m *member, topic string, partition int32, offset int64) *kmsg.OffsetCommitRequest {
	committed := kmsg.OffsetCommitRequestTopicPartition{
		Partition: partition, Offset: offset, LeaderEpoch: 3, Metadata: new(fmt.Sprint("at ", offset)),
	}
	return versioned(s, &kmsg.OffsetCommitRequest{
		Group: s.groupName(m.group), MemberID: m.id, InstanceID: m.instanceID, Generation: m.generation,
		RetentionTimeMillis: -1,
		Topics: []kmsg.OffsetCommitRequestTopic{
			{Topic: s.name(topic), Partitions: []kmsg.OffsetCommitRequestTopicPartition{committed}},
		},
	})
}

// fetchOffsets asks for all offsets of the group if there are no partitions.
func (s *session) fetchOffsets(group, topic string, partitions ...int32) *kmsg.OffsetFetchRequest {
	r := versioned(s, &kmsg.OffsetFetchRequest{
		Group: s.groupName(group), Groups: []kmsg.OffsetFetchRequestGroup{{Group: s.groupName(group), MemberEpoch: -1}},
	})
	if len(partitions) == 0 {
		return atLeast(2, r)
	}
	r.Topics = []kmsg.OffsetFetchRequestTopic{{Topic: s.name(topic), Partitions: partitions}}
	r.Groups[0].Topics = []kmsg.OffsetFetchRequestGroupTopic{{Topic: s.name(topic), Partitions: partitions}}
	return r
}

func (s *session) deleteOffset(group, topic string, partition int32) *kmsg.OffsetDeleteRequest {
	return &kmsg.OffsetDeleteRequest{Group: s.groupName(group), Topics: []kmsg.OffsetDeleteRequestTopic{
		{Topic: s.name(topic), Partitions: []kmsg.OffsetDeleteRequestTopicPartition{{Partition: partition}}},
	}}
}

func (s *session) groupNames(groups []string) (names []string) {
	for _, group := range groups {
		names = append(names, s.groupName(group))
	}
	return names
}

func (s *session) describeGroups(groups ...string) *kmsg.DescribeGroupsRequest {
	return versioned(s, &kmsg.DescribeGroupsRequest{Groups: s.groupNames(groups)})
}

func (s *session) describeConsumerGroups(groups ...string) *kmsg.ConsumerGroupDescribeRequest {
	return versioned(s, &kmsg.ConsumerGroupDescribeRequest{Groups: s.groupNames(groups)})
}

func (s *session) deleteGroups(groups ...string) *kmsg.DeleteGroupsRequest {
	return versioned(s, &kmsg.DeleteGroupsRequest{Groups: s.groupNames(groups)})
}

// listGroups records the groups of this session that ListGroups returns.
func (s *session) listGroups(step string, request *kmsg.ListGroupsRequest) {
	response := s.send(request).(*kmsg.ListGroupsResponse)
	response.Groups = slices.DeleteFunc(response.Groups, func(group kmsg.ListGroupsResponseGroup) bool {
		return !strings.HasPrefix(group.Group, s.prefix)
	})
	s.record(step, request, response)
}

// inspectGroup records the state of a member's group, and the results of the member's heartbeats and commits.
func (s *session) inspectGroup(step string, m *member) {
	s.step(step, s.describeGroups(m.group))
	s.listGroups(step, versioned(s, &kmsg.ListGroupsRequest{}))
	s.step(step, s.heartbeat(m))
	s.step(step, s.commit(m, "t", 0, 1))
	s.step(step+", no member", s.commit(noMember(m.group), "t", 0, 2))
	s.sendAsImpostor(step+", unknown member", m.but(withUnknownID))
	s.sendAsImpostor(step+", later generation", m.but(withLaterGeneration))
	s.sendAsImpostor(step+", former generation", m.but(withFormerGeneration))
	s.step(step, s.fetchOffsets(m.group, "t", 0))
}

func (s *session) sendAsImpostor(step string, m *member) {
	s.step(step, s.heartbeat(m))
	s.step(step, s.sync(m))
	s.step(step, s.commit(m, "t", 0, 3))
}

func classicScenario(s *session) {
	type join = kmsg.JoinGroupRequest
	s.awaitCoordinator()
	s.prepareTopic("t", 2)
	s.prepareTopic("other", 1)
	a, b := newMember("g", "a"), newMember("g", "b")
	s.step("empty group name", s.join(newMember("", "a")))
	s.step("short session", with(s.join(a), func(r *join) { r.SessionTimeoutMillis = 5999 }))
	s.step("long session", with(s.join(a), func(r *join) { r.SessionTimeoutMillis = 1_800_001 }))
	s.step("ID in an unknown group", s.join(a.but(withUnknownID)))
	s.step("no protocols", with(s.join(a), func(r *join) { r.Protocols = nil }))
	s.step("no protocol type", with(s.join(a), func(r *join) { r.ProtocolType = "" }))

	s.beginJoin("first member", a)()
	s.inspectGroup("before the assignment", a)
	s.step("sync with another protocol", with(atLeast(5, s.sync(a, a)), func(r *kmsg.SyncGroupRequest) {
		r.Protocol = new("sticky")
	}))
	s.step("first assignment", s.sync(a, a))
	s.step("repeated sync", s.sync(a))
	s.inspectGroup("stable", a)
	s.sendAsImpostor("unknown group", a.but(withUnknownGroup))
	s.step("heartbeat with an empty group name", s.heartbeat(a.but(func(m *member) { m.group = "" })))
	s.step("sync with an empty group name", s.sync(a.but(func(m *member) { m.group = "" })))
	s.step("join with an unknown ID", s.join(a.but(withUnknownID)))
	s.step("other protocol type", with(s.join(b), func(r *join) { r.ProtocolType = "connect" }))
	s.step("no common protocol", s.join(b.but(func(m *member) { m.protocols = []string{"other"} })))
	s.step("operations", with(s.describeGroups("g"), func(r *kmsg.DescribeGroupsRequest) {
		r.IncludeAuthorizedOperations = true
	}))
	s.step("describe as a consumer group", s.describeConsumerGroups("g"))
	s.listGroups("matching filters", &kmsg.ListGroupsRequest{
		Version: 5, StatesFilter: []string{"stable", "nonsense"}, TypesFilter: []string{"CLASSIC"},
	})
	s.listGroups("other state", &kmsg.ListGroupsRequest{Version: 4, StatesFilter: []string{"Empty"}})
	s.listGroups("other type", &kmsg.ListGroupsRequest{Version: 5, TypesFilter: []string{"consumer"}})
	s.step("delete a group with members", s.deleteGroups("g"))
	s.step("delete a subscribed offset", s.deleteOffset("g", "t", 0))
	s.step("delete another offset", s.deleteOffset("g", "other", 0))

	b.protocols = []string{"range"}
	finishJoin := s.beginJoin("second member", b)
	s.awaitRebalance(b)
	s.inspectGroup("rebalancing", a)
	s.step("sync while rebalancing", s.sync(a))
	s.beginJoin("leader joins again", a)()
	finishJoin()
	s.step("second generation before the assignment", s.describeGroups("g"))
	s.beginJoin("repeated join before the assignment", b)()
	finishSync := s.begin(s.sync(b))
	s.step("leader's assignment", s.sync(a, a, b))
	s.record("follower's assignment", s.sync(b), finishSync())
	s.inspectGroup("two members", b)
	s.beginJoin("follower joins without a change", b)()
	s.step("no rebalance", s.heartbeat(a))

	finishJoin = s.beginJoin("leader joins without a change", a)
	s.awaitRebalance(a)
	s.beginJoin("follower joins again", b)()
	finishJoin()
	s.step("assignment without the follower", s.sync(a, a))
	s.step("missing assignment", s.sync(b))

	s.step("unknown member leaves", s.leave(a.but(withUnknownID)))
	s.step("leave an unknown group", s.leave(a.but(withUnknownGroup)))
	s.step("leave an empty group name", s.leave(a.but(func(m *member) { m.group = "" })))
	s.step("leader leaves", s.leave(a, a.but(withUnknownID)))
	s.step("after leaving", s.heartbeat(a))
	s.inspectGroup("without a leader", b)
	s.beginJoin("new leader", b)()
	s.step("new leader's assignment", s.sync(b, b))
	s.step("last member leaves", s.leave(b))
	s.inspectGroup("empty", b)
	c := newMember("g", "c")
	s.beginJoin("member of an empty group", c)()
	s.step("leave before the assignment", s.leave(c))
	s.step("delete", s.deleteGroups("g"))
	s.step("after deletion", s.describeGroups("g"))
	s.step("offsets after deletion", s.fetchOffsets("g", "t", 0))
}

func staticScenario(s *session) {
	if s.version < 5 { // of JoinGroup, which introduces static members
		return
	}
	s.awaitCoordinator()
	s.prepareTopic("t", 1)
	static := func(instanceID, alias string) *member {
		return newMember("g", alias).but(func(m *member) { m.instanceID = &instanceID })
	}
	a, b := static("first", "a"), static("second", "b")
	s.beginJoin("first member", a)()
	s.step("first assignment", s.sync(a, a))
	finishJoin := s.beginJoin("second member", b)
	s.awaitRebalance(b)
	s.beginJoin("leader joins again", a)()
	finishJoin()
	s.step("assignment", s.sync(a, a, b))
	s.step("follower's assignment", s.sync(b))
	s.inspectGroup("stable", b)

	restart := func(old *member) *member {
		m := static(*old.instanceID, old.alias+"2")
		s.beginJoin("restart of "+old.alias, m)()
		s.step("assignment after a restart", s.sync(m))
		s.inspectGroup("after a restart", m)
		s.sendAsImpostor("fenced", old)
		s.step("fenced", s.join(old))
		s.step("fenced", s.leave(old))
		return m
	}
	b = restart(b)
	a = restart(a)
	unknownInstance := a.but(func(m *member) { m.instanceID = new("unknown") })
	s.sendAsImpostor("unknown instance", unknownInstance)
	s.step("unknown instance", s.join(unknownInstance))
	s.step("unknown instance", s.leave(unknownInstance))
	s.step("no instance", s.heartbeat(a.but(func(m *member) { m.instanceID = nil })))
	s.step("remove by instance", s.leave(b.but(func(m *member) { m.id = "" })))
	s.inspectGroup("after the removal", a)
	s.step("leave", s.leave(a))
	s.step("empty", s.describeGroups("g"))
}

// rebalanceScenario covers changes of protocols, and members that take no part in a rebalance.
func rebalanceScenario(s *session) {
	if s.version < 5 { // for static members, and for member IDs that are known before the join
		return
	}
	s.awaitCoordinator()
	s.prepareTopic("t", 1)
	a, b, c := newMember("g", "a"), newMember("g", "b"), newMember("g", "c")
	pending := s.send(s.join(c)).(*kmsg.JoinGroupResponse)
	s.setMemberID(c, pending.MemberID)
	s.inspectGroup("pending member", c)
	s.step("pending member leaves", s.leave(c))
	s.step("join after leaving", s.join(c))

	a.instanceID = new("a")
	s.beginJoin("first member", a)()
	s.step("first assignment", s.sync(a, a))
	a.id, a.alias, a.protocols = "", "a2", []string{"sticky", "range"}
	s.beginJoin("restart with another preference", a)()
	s.step("after the restart", s.describeGroups("g"))

	// A member that joins before the assignment ends the generation.
	b.protocols = []string{"range"}
	finishJoin := s.beginJoin("second member", b)
	s.awaitRebalance(b)
	s.step("late assignment", with(s.sync(a, a), func(r *kmsg.SyncGroupRequest) { r.Protocol = new("sticky") }))
	s.step("interrupted generation", s.describeGroups("g"))
	s.beginJoin("common protocol", a)()
	finishJoin()
	s.step("assignment", s.sync(a, a, b))

	// A static member that restarts during a rebalance fences its waiting request.
	finishJoin = s.beginJoin("fenced while waiting", a.but(func(*member) {}))
	s.awaitRebalance(a)
	a.id, a.alias = "", "a3"
	finishRestart := s.beginJoin("restart during a rebalance", a)
	finishJoin()
	s.step("follower leaves during a rebalance", s.leave(b))
	finishRestart()
	s.step("last assignment", s.sync(a, a))
	s.inspectGroup("end", a)
}

func offsetsScenario(s *session) {
	type commit = kmsg.OffsetCommitRequest
	s.awaitCoordinator()
	s.prepareTopic("t", 4)
	s.prepareTopic("deleted", 1)
	m := noMember("g")
	commitMetadata := func(partition int32, metadata *string) *commit {
		return with(s.commit(m, "t", partition, 7), func(r *commit) { r.Topics[0].Partitions[0].Metadata = metadata })
	}
	s.step("fetch from an unknown group", s.fetchOffsets("g", "t", 0))
	s.step("fetch all from an unknown group", s.fetchOffsets("g", ""))
	s.step("delete from an unknown group", s.deleteOffset("g", "t", 0))
	s.step("describe an unknown group", s.describeGroups("g"))
	s.step("delete an unknown group", s.deleteGroups("g"))
	s.step("unknown topic", s.commit(m, "unknown", 0, 1))
	s.step("group after a failed commit", s.describeGroups("g"))
	s.step("commit", s.commit(m, "t", 0, 5))
	s.step("lower offset", s.commit(m, "t", 0, 4))
	s.step("negative offset", s.commit(m, "t", 1, -5))
	s.step("null metadata", commitMetadata(2, nil))
	s.step("largest metadata", commitMetadata(3, new(strings.Repeat("x", 4096))))
	s.step("too much metadata", commitMetadata(3, new(strings.Repeat("x", 4097))))
	s.step("unknown partition", s.commit(m, "t", 4, 1))
	s.step("negative partition", s.commit(m, "t", -1, 1))
	s.step("invalid name", s.commit(m, "a b", 0, 1))
	s.step("no topics", with(s.commit(m, "t", 0, 1), func(r *commit) { r.Topics = nil }))
	s.step("member ID without a generation", s.commit(m.but(withUnknownID), "t", 0, 6))
	s.step("generation without a member ID", s.commit(m.but(withLaterGeneration), "t", 0, 8))
	s.step("partial failure", with(s.commit(m, "deleted", 0, 9), func(r *commit) {
		r.Topics = append(r.Topics, s.commit(m, "unknown", 0, 1).Topics...)
	}))
	s.step("fetch", s.fetchOffsets("g", "t", 0, 1, 2, 3, 4, -1))
	s.step("fetch all", s.fetchOffsets("g", ""))
	s.step("fetch an unknown topic", s.fetchOffsets("g", "unknown", 0))
	s.step("repeated partition", s.fetchOffsets("g", "t", 0, 0))
	s.step("fetch two groups", with(s.fetchOffsets("g", "t", 0), func(r *kmsg.OffsetFetchRequest) {
		r.RequireStable = true
		r.Groups = append(r.Groups, s.fetchOffsets("unknown", "t", 0).Groups...)
	}))
	s.step("describe", s.describeGroups("g", "unknown"))
	s.step("repeated group", s.describeGroups("g", "g"))
	s.listGroups("list", versioned(s, &kmsg.ListGroupsRequest{}))

	s.step("delete an offset", s.deleteOffset("g", "t", 0))
	s.step("delete it again", s.deleteOffset("g", "t", 0))
	s.step("delete in an unknown partition", s.deleteOffset("g", "t", 4))
	s.step("delete in an unknown topic", s.deleteOffset("g", "unknown", 0))
	s.change("delete a topic", s.deleteTopics("deleted"))
	s.await("the deletion of the topic's offsets", func() bool {
		request := s.fetchOffsets("g", "deleted", 0)
		request.Version = 7
		return s.send(request).(*kmsg.OffsetFetchResponse).Topics[0].Partitions[0].Offset == -1
	})
	s.step("fetch all after deletions", s.fetchOffsets("g", ""))
	s.step("delete groups", s.deleteGroups("g", "unknown"))
	s.listGroups("list after deletion", versioned(s, &kmsg.ListGroupsRequest{}))

	s.send(s.commit(m, "t", 0, 1))
	s.send(s.deleteOffset("g", "t", 0))
	s.listGroups("group without offsets", versioned(s, &kmsg.ListGroupsRequest{}))

	s.step("empty group name", s.commit(noMember(""), "t", 0, 1))
	s.step("empty group name", s.fetchOffsets("", "t", 0))
	s.step("empty group name", s.describeGroups(""))
	s.step("empty group name", s.deleteOffset("", "t", 0))
	s.step("empty group name", s.deleteGroups(""))
	s.step("long group name", s.commit(noMember(strings.Repeat("x", 513)), "t", 0, 1))
}

func consumerScenario(s *session) {
	type heartbeat = kmsg.ConsumerGroupHeartbeatRequest
	s.awaitCoordinator()
	topicID := s.prepareTopic("t", 4)
	s.prepareTopic("other", 1)
	plain := func(m *member) *heartbeat {
		return versioned(s, &heartbeat{
			Group: s.groupName(m.group), MemberID: m.id, InstanceID: m.instanceID, MemberEpoch: m.generation,
			RebalanceTimeoutMillis: -1,
		})
	}
	// The range assignor sorts the members by ID, whereas the uniform assignor has many valid results.
	join := func(m *member) *heartbeat {
		return with(plain(m), func(r *heartbeat) {
			r.MemberEpoch, r.RebalanceTimeoutMillis, r.ServerAssignor = 0, 300_000, new("range")
			r.SubscribedTopicNames, r.Topics = []string{s.name("t")}, []kmsg.ConsumerGroupHeartbeatRequestTopic{}
		})
	}
	owning := func(m *member, partitions ...int32) *heartbeat {
		return with(plain(m), func(r *heartbeat) {
			r.Topics = []kmsg.ConsumerGroupHeartbeatRequestTopic{{TopicID: topicID, Partitions: partitions}}
		})
	}
	leave := func(m *member, epoch int32) *heartbeat { return plain(m.but(func(m *member) { m.generation = epoch })) }
	advance := func(step string, m *member, request *heartbeat) {
		m.generation = s.step(step, request).(*kmsg.ConsumerGroupHeartbeatResponse).MemberEpoch
		s.step(step, s.describeConsumerGroups(m.group))
	}
	a, b := &member{group: "g", id: "a"}, &member{group: "g", id: "b"}
	s.step("empty group name", join(&member{id: "a"}))
	s.step("no member ID", atLeast(1, join(&member{group: "g"})))
	s.step("no rebalance timeout", with(join(a), func(r *heartbeat) { r.RebalanceTimeoutMillis = -1 }))
	s.step("no subscription", with(join(a), func(r *heartbeat) { r.SubscribedTopicNames = nil }))
	s.step("null partitions", with(join(a), func(r *heartbeat) { r.Topics = nil }))
	s.step("empty instance ID", with(join(a), func(r *heartbeat) { r.InstanceID = new("") }))
	s.step("empty rack", with(join(a), func(r *heartbeat) { r.RackID = new("") }))
	s.step("unknown assignor", with(join(a), func(r *heartbeat) { r.ServerAssignor = new("unknown") }))
	s.step("invalid expression", with(atLeast(1, join(&member{group: "h", id: "a"})), func(r *heartbeat) {
		r.SubscribedTopicRegex = new("(")
	}))
	s.step("unknown group", plain(a.but(withLaterGeneration)))
	s.step("leave an unknown group", leave(a, -1))
	s.step("describe an unknown group", s.describeConsumerGroups("g", ""))

	advance("first member", a, join(a))
	advance("acknowledge", a, owning(a, 0, 1, 2, 3))
	advance("no change", a, plain(a))
	advance("second member", b, with(join(b), func(r *heartbeat) { r.RackID = new("rack") }))
	advance("revoke", a, plain(a))
	advance("not yet released", b, plain(b))
	s.step("commit before the release", atLeast(9, s.commit(a, "t", 3, 1)))
	advance("release", a, owning(a, 0, 1))
	advance("assign", b, plain(b))
	advance("lost response", a, owning(a.but(withFormerGeneration), 0, 1))
	s.step("former epoch with other partitions", owning(a.but(withFormerGeneration), 0, 1, 2))
	s.step("later epoch", plain(a.but(withLaterGeneration)))
	s.step("unknown member", plain(a.but(withUnknownID)))
	s.step("invalid epoch", leave(a, -3))
	s.step("static leave of a dynamic member", leave(a, -2))
	for i, m := range []*member{
		a, a.but(withFormerGeneration), a.but(withLaterGeneration), a.but(withUnknownID), noMember("g"),
	} {
		step := []string{"member", "former epoch", "later epoch", "unknown member", "no member"}[i]
		s.step(step, atLeast(9, s.commit(m, "t", 0, 1)))
		s.step(step+", released partition", atLeast(9, s.commit(m, "t", 3, 1)))
		s.step(step, with(atLeast(9, s.fetchOffsets("g", "t", 0)), func(r *kmsg.OffsetFetchRequest) {
			r.Groups[0].MemberEpoch = m.generation
			if m.id != "" {
				r.Groups[0].MemberID = &m.id
			}
		}))
	}
	s.step("old version of OffsetCommit", s.commit(a, "t", 0, 1))
	s.step("describe as a classic group", s.describeGroups("g"))
	s.step("describe as a classic group", atLeast(6, s.describeGroups("g")))
	s.step("classic heartbeat", s.heartbeat(a.but(withUnknownID)))
	s.listGroups("list", &kmsg.ListGroupsRequest{Version: 5})
	s.step("delete a group with members", s.deleteGroups("g"))
	s.step("delete a subscribed offset", s.deleteOffset("g", "t", 0))

	s.change("grow the topic", s.createPartitions("t", 6))
	advance("after growth", a, plain(a))
	advance("leave", b, leave(b, -1))
	advance("after leaving", a, plain(a))
	advance("subscribe to more topics", a, with(plain(a), func(r *heartbeat) {
		r.SubscribedTopicNames = []string{s.name("t"), s.name("other"), s.name("unknown")}
	}))
	advance("join again", a, join(a))
	advance("last member leaves", a, leave(a, -1))
	s.listGroups("list an empty group", &kmsg.ListGroupsRequest{Version: 5})
	s.step("commit to an empty group", s.commit(noMember("g"), "t", 0, 2))
	s.step("delete", s.deleteGroups("g"))

	first := &member{group: "static", id: "first", instanceID: new("instance")}
	second := first.but(func(m *member) { m.id = "second" })
	advance("static member", first, join(first))
	s.step("unreleased instance", join(second))
	s.step("static member joins again", join(first))
	s.step("fenced instance", plain(first.but(withUnknownID)))
	advance("static member leaves", first, leave(first, -2))
	advance("static member returns", second, join(second))
	advance("static member leaves for good", second, leave(second, -1))

	classic := newMember("static", "classic")
	s.beginJoin("classic member of an empty group", classic)()
	s.step("assignment of the classic member", with(s.sync(classic, classic), func(r *kmsg.SyncGroupRequest) {
		r.GroupAssignment[0].MemberAssignment = new(kmsg.ConsumerMemberAssignment).AppendTo(nil)
	}))
	s.step("classic member leaves", s.leave(classic))
	advance("member of an empty classic group", second, join(second))
	mixed := atLeast(4, s.join(newMember("static", "classic")))
	response := s.send(mixed).(*kmsg.JoinGroupResponse)
	s.setMemberID(classic, response.MemberID)
	s.record("both protocols", mixed, response)

	if s.version == 0 { // the broker chooses the member ID
		unnamed := join(&member{group: "unnamed"})
		response := s.send(unnamed).(*kmsg.ConsumerGroupHeartbeatResponse)
		s.setMemberID(&member{alias: "unnamed"}, *response.MemberID)
		s.record("chosen member ID", unnamed, response)
	}
}
