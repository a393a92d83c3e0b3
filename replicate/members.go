package replicate

import (
	"encoding/json"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// Members is the raft configuration of a lane, as copy ids. Each list is sorted and immutable.
type Members struct {
	Revision uint64   `json:"revision"` // of the newest wish that was acted on
	Voters   []uint64 `json:"voters"`
	Outgoing []uint64 `json:"outgoing,omitempty"` // the voters before, while both need a majority
	Learners []uint64 `json:"learners,omitempty"`
}

// Equal reports whether m and o are the same.
func (m Members) Equal(o Members) bool {
	return m.Revision == o.Revision && slices.Equal(m.Voters, o.Voters) && slices.Equal(m.Outgoing, o.Outgoing) &&
		slices.Equal(m.Learners, o.Learners)
}

// All returns every member once.
func (m Members) All() []uint64 {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(m.Voters, m.Outgoing, m.Learners))))
}

// IsSoleVoter reports that a copy needs no other for a majority.
func (m Members) IsSoleVoter(id uint64) bool {
	return len(m.Voters) == 1 && m.Voters[0] == id && len(m.Outgoing) == 0
}

func (m Members) confState() raftpb.ConfState {
	learners := without(m.Learners, m.Outgoing)
	return raftpb.ConfState{
		Voters: m.Voters, VotersOutgoing: m.Outgoing, Learners: learners, LearnersNext: without(m.Learners, learners),
	}
}

func without(all, others []uint64) (rest []uint64) {
	for _, id := range all {
		if !slices.Contains(others, id) {
			rest = append(rest, id)
		}
	}
	return rest
}

// Encode returns m in its log format: a ConfChangeV2 whose context is m. ParseMembers reads it back.
func (m Members) Encode() []byte {
	b, _ := m.confChange(raftpb.ConfChangeTransitionAuto).Marshal() // it has nothing that can fail
	return b
}

func (m Members) confChange(transition raftpb.ConfChangeTransition, steps ...raftpb.ConfChangeSingle) *raftpb.ConfChangeV2 {
	encoded, _ := json.Marshal(m) // as above
	return &raftpb.ConfChangeV2{Transition: transition, Changes: steps, Context: encoded}
}

// ParseMembers decodes a configuration from the log. Empty input means no members.
func ParseMembers(b []byte) (Members, error) {
	m, _, err := parseConfChange(b)
	return m, err
}

func parseConfChange(b []byte) (m Members, change raftpb.ConfChangeV2, err error) {
	if err = change.Unmarshal(b); err == nil && len(b) > 0 {
		err = json.Unmarshal(change.Context, &m)
	}
	if err != nil {
		err = fmt.Errorf("consensus: the members of a lane do not parse: %w", err)
	}
	return m, change, err
}

// nextChange returns the next change on the way to the wanted members, nil when there is none for now. Copies come and go
// as learners, one at a time. Voters change in one joint step, when each new one is ready.
func (m Members) nextChange(want Members, isCaughtUp func(id uint64) bool) *raftpb.ConfChangeV2 {
	if len(m.Outgoing) > 0 {
		m.Outgoing = nil
		return m.confChange(raftpb.ConfChangeTransitionAuto)
	}
	if want.Revision < m.Revision || len(want.Voters) == 0 || m.Equal(want) {
		return nil
	}
	next := m
	next.Revision = want.Revision
	singleChange := func(kind raftpb.ConfChangeType, id uint64) *raftpb.ConfChangeV2 {
		return next.confChange(raftpb.ConfChangeTransitionAuto, raftpb.ConfChangeSingle{Type: kind, NodeID: id})
	}
	if removed := without(m.Learners, want.All()); len(removed) > 0 {
		next.Learners = without(m.Learners, removed[:1])
		return singleChange(raftpb.ConfChangeRemoveNode, removed[0])
	}
	if added := without(want.All(), m.All()); len(added) > 0 {
		next.Learners = Members{Voters: added[:1], Learners: m.Learners}.All()
		return singleChange(raftpb.ConfChangeAddLearnerNode, added[0])
	}
	if slices.Equal(m.Voters, want.Voters) {
		return singleChange(raftpb.ConfChangeUpdateNode, m.Voters[0]) // for the revision
	}

	var steps []raftpb.ConfChangeSingle
	for _, id := range without(want.Voters, m.Voters) {
		if !isCaughtUp(id) {
			return nil
		}
		steps = append(steps, raftpb.ConfChangeSingle{Type: raftpb.ConfChangeAddNode, NodeID: id})
	}
	if 2*len(slices.DeleteFunc(slices.Clone(want.Voters), isCaughtUp)) >= len(want.Voters) {
		return nil // they would have no majority
	}
	for _, id := range without(m.Voters, want.Voters) {
		kind := raftpb.ConfChangeRemoveNode
		if slices.Contains(want.Learners, id) {
			kind = raftpb.ConfChangeAddLearnerNode
		}
		steps = append(steps, raftpb.ConfChangeSingle{Type: kind, NodeID: id})
	}
	want.Outgoing = m.Voters
	return want.confChange(raftpb.ConfChangeTransitionJointExplicit, steps...)
}
