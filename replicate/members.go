package replicate

import (
	"encoding/json"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// Members is the Raft configuration of a lane. Each list holds replica IDs in ascending order and
// must not be modified. Members is stored in the log and sent to peers.
type Members struct {
	// Revision is the catalog revision that requested this configuration, or the configuration
	// towards which this one is a step.
	Revision uint64   `json:"revision"`
	Voters   []uint64 `json:"voters"`
	// OutgoingVoters holds the previous voters during joint consensus, in which both Voters and
	// OutgoingVoters must reach a quorum. It is empty otherwise.
	OutgoingVoters []uint64 `json:"outgoing,omitempty"`
	Learners       []uint64 `json:"learners,omitempty"`
}

// Equal reports whether m and o have the same revision and the same replicas in each role.
func (m Members) Equal(o Members) bool {
	return m.Revision == o.Revision && slices.Equal(m.Voters, o.Voters) &&
		slices.Equal(m.OutgoingVoters, o.OutgoingVoters) && slices.Equal(m.Learners, o.Learners)
}

// All returns the IDs of all voters, outgoing voters and learners, sorted and without duplicates.
func (m Members) All() []uint64 {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(m.Voters, m.OutgoingVoters, m.Learners))))
}

// IsSoleVoter reports whether the given replica is the only voter, and so forms a quorum by itself.
func (m Members) IsSoleVoter(id uint64) bool {
	return len(m.Voters) == 1 && m.Voters[0] == id && len(m.OutgoingVoters) == 0
}

// confState converts m to Raft's representation. An outgoing voter that is being demoted counts as
// a learner only after joint consensus ends.
func (m Members) confState() raftpb.ConfState {
	learners := subtractIDs(m.Learners, m.OutgoingVoters)
	return raftpb.ConfState{
		Voters:         m.Voters,
		VotersOutgoing: m.OutgoingVoters,
		Learners:       learners,
		LearnersNext:   subtractIDs(m.Learners, learners),
	}
}

// subtractIDs returns the IDs of the first list that are not in the second list, in their original
// order.
func subtractIDs(all, others []uint64) (rest []uint64) {
	for _, id := range all {
		if !slices.Contains(others, id) {
			rest = append(rest, id)
		}
	}
	return rest
}

// Encode returns m as the data of a membership log entry: a protobuf ConfChangeV2 whose Context is
// the JSON encoding of m. ParseMembers decodes it.
func (m Members) Encode() []byte {
	b, _ := m.confChange(raftpb.ConfChangeTransitionAuto).Marshal() // cannot fail
	return b
}

// confChange returns a Raft configuration change that consists of steps and results in m.
func (m Members) confChange(
	transition raftpb.ConfChangeTransition, steps ...raftpb.ConfChangeSingle,
) *raftpb.ConfChangeV2 {
	encoded, _ := json.Marshal(m) // cannot fail
	return &raftpb.ConfChangeV2{Transition: transition, Changes: steps, Context: encoded}
}

// ParseMembers decodes the result of Members.Encode, or the data of any membership log entry. Empty
// input yields the zero Members.
func ParseMembers(b []byte) (Members, error) {
	m, _, err := parseConfChange(b)
	return m, err
}

// parseConfChange decodes a membership log entry into the resulting configuration and the change
// that leads to it.
func parseConfChange(b []byte) (m Members, change raftpb.ConfChangeV2, err error) {
	err = change.Unmarshal(b)
	if err == nil && len(b) > 0 {
		err = json.Unmarshal(change.Context, &m)
	}
	if err != nil {
		err = fmt.Errorf("replicate: parse membership entry: %w", err)
	}
	return m, change, err
}

// nextChange returns the next Raft configuration change that brings m closer to the desired
// configuration. It returns nil if no change is needed or none is safe yet.
//
// Learners are added and removed one at a time, and every new replica starts as a learner. The
// voters change in a single step of joint consensus, once isCaughtUp is true for every new voter
// and for a quorum of the desired voters.
func (m Members) nextChange(desired Members, isCaughtUp func(id uint64) bool) *raftpb.ConfChangeV2 {
	if len(m.OutgoingVoters) > 0 { // leave joint consensus
		m.OutgoingVoters = nil
		return m.confChange(raftpb.ConfChangeTransitionAuto)
	}
	if desired.Revision < m.Revision || len(desired.Voters) == 0 || m.Equal(desired) {
		return nil
	}
	next := m
	next.Revision = desired.Revision
	singleChange := func(kind raftpb.ConfChangeType, id uint64) *raftpb.ConfChangeV2 {
		return next.confChange(raftpb.ConfChangeTransitionAuto, raftpb.ConfChangeSingle{Type: kind, NodeID: id})
	}
	if removed := subtractIDs(m.Learners, desired.All()); len(removed) > 0 {
		next.Learners = subtractIDs(m.Learners, removed[:1])
		return singleChange(raftpb.ConfChangeRemoveNode, removed[0])
	}
	if added := subtractIDs(desired.All(), m.All()); len(added) > 0 {
		next.Learners = Members{Voters: added[:1], Learners: m.Learners}.All()
		return singleChange(raftpb.ConfChangeAddLearnerNode, added[0])
	}
	if slices.Equal(m.Voters, desired.Voters) {
		// updates only the revision
		return singleChange(raftpb.ConfChangeUpdateNode, m.Voters[0])
	}

	var steps []raftpb.ConfChangeSingle
	for _, id := range subtractIDs(desired.Voters, m.Voters) {
		if !isCaughtUp(id) {
			return nil
		}
		steps = append(steps, raftpb.ConfChangeSingle{Type: raftpb.ConfChangeAddNode, NodeID: id})
	}
	if 2*len(slices.DeleteFunc(slices.Clone(desired.Voters), isCaughtUp)) >= len(desired.Voters) {
		return nil // the new voters could not reach a quorum
	}
	for _, id := range subtractIDs(m.Voters, desired.Voters) {
		kind := raftpb.ConfChangeRemoveNode
		if slices.Contains(desired.Learners, id) {
			kind = raftpb.ConfChangeAddLearnerNode
		}
		steps = append(steps, raftpb.ConfChangeSingle{Type: kind, NodeID: id})
	}
	desired.OutgoingVoters = m.Voters
	return desired.confChange(raftpb.ConfChangeTransitionJointExplicit, steps...)
}
