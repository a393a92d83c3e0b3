package classic

import (
	"bytes"
	"time"
)

// A SyncRequest asks for a member's assignment. The leader's request carries all assignments.
type SyncRequest struct {
	Identity
	Generation int32
	// ProtocolType and Protocol must match the group's, unless they are nil.
	ProtocolType, Protocol *string
	Assignments            map[string][]byte // by member ID; Sync copies the values
}

// A SyncResult is the response to a SyncRequest. The caller must not modify Assignment.
type SyncResult struct {
	Err                    error
	ProtocolType, Protocol string
	Assignment             []byte
}

// Sync calls respond with the member's assignment once the leader has provided it.
func (g *Group) Sync(now time.Duration, r *SyncRequest, respond func(SyncResult)) {
	m, err := g.findInGeneration(r.Identity, r.Generation)
	switch {
	case err != nil:
	case r.ProtocolType != nil && *r.ProtocolType != g.protocolType, r.Protocol != nil && *r.Protocol != g.protocol:
		err = ErrInconsistentProtocol
	case g.state == PreparingRebalance:
		err = ErrRebalanceInProgress
	}
	if err != nil {
		respond(SyncResult{Err: err})
		return
	}
	m.respondToSync(SyncResult{Err: ErrRebalanceInProgress}) // an earlier request, which the client has abandoned
	m.onSynced = respond
	m.mustSync = false
	switch {
	case g.state == Stable:
		g.sendAssignment(now, m)
	case m == g.leader:
		g.assign(now, r.Assignments)
	}
}

// startSyncPhase gives the members the rebalance timeout to ask for their assignments.
func (g *Group) startSyncPhase(now time.Duration) {
	g.state = CompletingRebalance
	g.phaseDeadline = g.deadlineAt(now + g.rebalanceTimeout())
	for _, m := range g.members {
		m.mustSync = true
	}
}

// assign makes the group stable. A member that the leader has omitted gets an empty assignment.
func (g *Group) assign(now time.Duration, assignments map[string][]byte) {
	// The previous assignments have stayed charged, so a rebalance succeeds even if the memory is full.
	growth := int64(0)
	for _, m := range g.members {
		growth += int64(len(assignments[m.id]) - len(m.assignment))
	}
	if !g.allowsGrowth(growth) {
		g.leader.respondToSync(SyncResult{Err: ErrGroupFull})
		g.renewSession(now, g.leader)
		g.prepareRebalance(now)
		return
	}
	g.memoryBytes += growth
	g.state = Stable
	g.needsSnapshot = true
	for _, m := range g.members {
		m.assignmentChanged = m.assignmentChanged || !bytes.Equal(m.assignment, assignments[m.id])
		m.assignment = bytes.Clone(assignments[m.id])
		if m.onSynced != nil {
			g.sendAssignment(now, m)
		}
	}
}

func (g *Group) sendAssignment(now time.Duration, m *member) {
	g.renewSession(now, m)
	m.respondToSync(SyncResult{ProtocolType: g.protocolType, Protocol: g.protocol, Assignment: m.assignment})
}

func (m *member) respondToSync(result SyncResult) {
	if m.onSynced != nil {
		m.onSynced(result)
		m.onSynced = nil
	}
}
