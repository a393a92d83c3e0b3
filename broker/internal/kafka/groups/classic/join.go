package classic

import (
	"bytes"
	"cmp"
	"math"
	"slices"
	"time"
)

const (
	// maxProtocols limits the protocols of a member. Clients offer up to four.
	maxProtocols = 32
	// maxIDPrefixBytes limits the part of a member ID that repeats the client ID or instance ID.
	maxIDPrefixBytes = 255
)

// A JoinRequest asks to become or remain a member. MemberID is empty for a new member.
type JoinRequest struct {
	Identity
	ClientID, ClientHost             string
	SessionTimeout, RebalanceTimeout time.Duration
	ProtocolType                     string
	Protocols                        []Protocol // in order of preference; Join copies the metadata
	// RequiresMemberID makes a new dynamic member fetch its ID first, so that retries add no further members.
	RequiresMemberID bool
	// CanSkipAssignment means that the client understands JoinResult.SkipAssignment.
	CanSkipAssignment bool
}

// A JoinResult is the response to a JoinRequest. With an error, only MemberID is set.
type JoinResult struct {
	Err                    error
	MemberID, LeaderID     string
	Generation             int32
	ProtocolType, Protocol string
	// Members has the identity and metadata of all members. Only the leader receives it.
	Members []MemberDescription
	// SkipAssignment tells a restarted static leader that the current assignments remain valid.
	SkipAssignment bool
}

// Join adds or updates a member, and calls respond when the join phase ends or the request needs no rebalance.
func (g *Group) Join(now time.Duration, r *JoinRequest, respond func(JoinResult)) {
	if err := g.join(now, r, respond); err != nil {
		respond(JoinResult{Err: err, MemberID: r.MemberID})
	}
}

// join implements Join, except for the response to an error.
func (g *Group) join(now time.Duration, r *JoinRequest, respond func(JoinResult)) error {
	if !g.supports(r) {
		return ErrInconsistentProtocol
	}
	_, isPending := g.pendingIDs[r.MemberID]
	switch {
	case r.MemberID == "" && g.byInstanceID[r.InstanceID] != nil:
		return g.replaceStaticMember(now, r, respond)
	case r.MemberID == "" && r.InstanceID == "" && r.RequiresMemberID:
		id := g.newMemberID(r)
		size := int64(entryOverheadBytes + len(id))
		if !g.allowsGrowth(size) {
			return ErrGroupFull
		}
		g.memoryBytes += size
		g.pendingIDs[id] = g.deadlineAt(now + r.SessionTimeout)
		respond(JoinResult{Err: ErrMemberIDRequired, MemberID: id})
		return nil
	case r.MemberID == "":
		return g.addMember(now, g.newMemberID(r), r, respond)
	case isPending && r.InstanceID == "":
		return g.addMember(now, r.MemberID, r, respond)
	}
	m, err := g.find(r.Identity)
	if err != nil {
		return err
	}
	// The leader of a stable group joins to have partitions assigned again, for example after a topic has grown.
	needsRebalance := g.state == PreparingRebalance || g.state == Stable && m == g.leader ||
		!slices.EqualFunc(m.protocols, r.Protocols, equalProtocols)
	if !needsRebalance {
		g.renewSession(now, m)
		respond(g.joinResult(m))
		return nil
	}
	if err := g.update(m, m.id, r); err != nil {
		return err
	}
	g.awaitRebalance(now, m, respond)
	return nil
}

func equalProtocols(a, b Protocol) bool {
	return a.Name == b.Name && bytes.Equal(a.Metadata, b.Metadata)
}

// supports reports whether the request has a protocol that all members support.
func (g *Group) supports(r *JoinRequest) bool {
	typeDiffers := len(g.members) > 0 && r.ProtocolType != g.protocolType
	if r.ProtocolType == "" || typeDiffers || len(r.Protocols) > maxProtocols {
		return false
	}
	return slices.ContainsFunc(r.Protocols, g.isCommon)
}

func (g *Group) isCommon(p Protocol) bool { return g.supporters[p.Name] == len(g.members) }

func (g *Group) newMemberID(r *JoinRequest) string {
	prefix := cmp.Or(r.InstanceID, r.ClientID)
	if len(prefix) > maxIDPrefixBytes {
		prefix = ""
	}
	return prefix + "-" + g.config.NewID()
}

// withRequest returns a copy of m with the given ID and the settings of r. It fails if the group may not grow
// by the difference from oldBytes.
func (g *Group) withRequest(m member, oldBytes int64, id string, r *JoinRequest) (member, error) {
	m.id, m.clientID, m.clientHost = id, r.ClientID, r.ClientHost
	m.sessionTimeout, m.rebalanceTimeout = r.SessionTimeout, r.RebalanceTimeout
	m.protocols = r.Protocols
	growth := m.memoryBytes() - oldBytes + int64(len(r.ProtocolType)-len(g.protocolType))
	topics, _ := SubscribedTopics(r.ProtocolType, r.Protocols)
	for _, topic := range topics {
		if g.subscribers[topic] == 0 {
			growth += int64(entryOverheadBytes + len(topic))
		}
	}
	if !g.allowsGrowth(growth) {
		return m, ErrGroupFull
	}
	m.protocols = nil
	for _, p := range r.Protocols {
		if !slices.ContainsFunc(m.protocols, func(earlier Protocol) bool { return earlier.Name == p.Name }) {
			m.protocols = append(m.protocols, Protocol{p.Name, bytes.Clone(p.Metadata)})
		}
	}
	return m, nil
}

func (g *Group) addMember(now time.Duration, id string, r *JoinRequest, respond func(JoinResult)) error {
	m, err := g.withRequest(member{instanceID: r.InstanceID, number: g.lastNumber + 1}, 0, id, r)
	if err != nil {
		return err
	}
	g.removePendingID(id)
	g.protocolType = r.ProtocolType
	g.add(&m)
	if g.isInitialRebalance {
		g.phaseDeadline = g.deadlineAt(min(now+g.config.InitialDelay, g.initialDeadline))
	}
	g.awaitRebalance(now, &m, respond)
	return nil
}

// update gives m the ID and the settings of r. A request that waits under another ID is fenced.
func (g *Group) update(m *member, id string, r *JoinRequest) error {
	updated, err := g.withRequest(*m, m.memoryBytes(), id, r)
	if err != nil {
		return err
	}
	if id != m.id {
		g.failWaiting(m, ErrFencedInstance)
		updated.onJoined, updated.onSynced = nil, nil
	}
	updated.profileChanged = m.profileChanged || !bytes.Equal(m.encodeProfile(), updated.encodeProfile())
	g.index(m, -1)
	*m = updated
	g.index(m, 1)
	return nil
}

// replaceStaticMember gives the place of a static member to its new process. A stable group does not rebalance
// unless its protocol would change.
func (g *Group) replaceStaticMember(now time.Duration, r *JoinRequest, respond func(JoinResult)) error {
	m := g.byInstanceID[r.InstanceID]
	formerLeaderID := g.leader.id
	if err := g.update(m, g.newMemberID(r), r); err != nil {
		return err
	}
	if g.state != Stable || g.selectProtocol() != g.protocol {
		g.awaitRebalance(now, m, respond)
		return nil
	}
	g.needsSnapshot = true
	g.renewSession(now, m)
	result := g.joinResult(m)
	if r.CanSkipAssignment {
		result.SkipAssignment = m == g.leader
	} else {
		// An older client must not learn that it is the leader, because it would compute assignments that the group
		// ignores.
		result.LeaderID, result.Members = formerLeaderID, nil
	}
	respond(result)
	return nil
}

// awaitRebalance makes m wait for the end of the join phase, which it starts if necessary.
func (g *Group) awaitRebalance(now time.Duration, m *member, respond func(JoinResult)) {
	g.failWaiting(m, ErrRebalanceInProgress) // an earlier request, which the client has abandoned
	m.onJoined = respond
	g.joinedCount++
	g.prepareRebalance(now)
	g.completeJoinIfReady(now)
}

func (g *Group) respondToJoin(m *member, result JoinResult) {
	if m.onJoined != nil {
		m.onJoined(result)
		m.onJoined = nil
		g.joinedCount--
	}
}

// prepareRebalance starts the join phase unless it is running.
func (g *Group) prepareRebalance(now time.Duration) {
	if g.state == PreparingRebalance {
		return
	}
	for _, m := range g.members {
		if m.onSynced != nil {
			m.respondToSync(SyncResult{Err: ErrRebalanceInProgress})
			g.renewSession(now, m)
		}
	}
	end := now + g.rebalanceTimeout()
	g.isInitialRebalance = g.state == Empty && g.config.InitialDelay > 0
	if g.isInitialRebalance {
		g.initialDeadline = end
		end = min(end, now+g.config.InitialDelay)
	}
	g.state = PreparingRebalance
	g.phaseDeadline = g.deadlineAt(end)
}

func (g *Group) rebalanceTimeout() (longest time.Duration) {
	for _, m := range g.members {
		longest = max(longest, m.rebalanceTimeout)
	}
	return longest
}

func (g *Group) completeJoinIfReady(now time.Duration) {
	allJoined := g.joinedCount == len(g.members) && len(g.pendingIDs) == 0 && !g.isInitialRebalance
	if g.state == PreparingRebalance && (allJoined || len(g.members) == 0) {
		g.completeJoin(now)
	}
}

// completeJoin ends the join phase and starts the next generation. Static members that have not joined stay
// until their sessions expire.
func (g *Group) completeJoin(now time.Duration) {
	g.isInitialRebalance = false
	g.removeIf(func(m *member) bool { return m.onJoined == nil && m.instanceID == "" })
	if len(g.members) > 0 && g.joinedCount == 0 {
		// No member could lead. The lower bound keeps a rebalance timeout of zero from causing a busy loop.
		g.phaseDeadline = g.deadlineAt(now + max(g.rebalanceTimeout(), time.Second))
		return
	}
	g.generation = g.generation%math.MaxInt32 + 1 // a negative generation means "not a member"
	g.needsSnapshot = true
	if len(g.members) == 0 {
		g.state, g.protocol = Empty, ""
		g.phaseDeadline = Never
		return
	}
	if g.leader.onJoined == nil {
		g.leader = g.members[slices.IndexFunc(g.members, func(m *member) bool { return m.onJoined != nil })]
	}
	g.protocol = g.selectProtocol()
	g.startSyncPhase(now)
	for _, m := range g.members {
		g.renewSession(now, m)
		g.respondToJoin(m, g.joinResult(m))
	}
}

// selectProtocol returns the common protocol that most members prefer. The leader's preference breaks a tie.
func (g *Group) selectProtocol() (selected string) {
	votes := make(map[string]int)
	for _, m := range g.members {
		votes[m.protocols[slices.IndexFunc(m.protocols, g.isCommon)].Name]++
	}
	most := 0
	for _, p := range g.leader.protocols {
		if votes[p.Name] > most {
			selected, most = p.Name, votes[p.Name]
		}
	}
	return selected
}

func (g *Group) joinResult(m *member) JoinResult {
	result := JoinResult{
		MemberID: m.id, LeaderID: g.leader.id, Generation: g.generation,
		ProtocolType: g.protocolType, Protocol: g.protocol,
	}
	if m == g.leader {
		for _, each := range g.members {
			result.Members = append(result.Members, MemberDescription{
				Identity: Identity{each.id, each.instanceID}, Metadata: each.metadataFor(g.protocol),
			})
		}
	}
	return result
}
