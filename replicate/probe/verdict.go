package probe

import (
	"cmp"
	"slices"
	"time"

	"felix/replicate"
)

// A Cause is the likely reason for a broker's delays. The values are part of the peer protocol and of the REST API.
type Cause string

// The causes of a suspicion.
const (
	CPU     Cause = "cpu"
	Network Cause = "network"
	Disk    Cause = "disk"
	Silence Cause = "silence" // the broker has stopped responding, so it has reported no cause
)

// severeDelay is the delay from which the peers replace a leader without its help.
const severeDelay = 50 * time.Millisecond

// A Suspicion is one observer's finding that a broker is much slower than its peers.
type Suspicion struct {
	Cause Cause `json:"cause"`
	// Delay is the highest mean of the late samples since the suspicion began.
	Delay time.Duration `json:"delay_nanos"`
	// IsLasting is set once the rule has been met a second time, which a single pause below 0.8 s cannot cause.
	IsLasting bool `json:"lasting,omitempty"`
}

// IsSevere reports whether the delay is at least 50 ms.
func (s Suspicion) IsSevere() bool { return s.Delay >= severeDelay }

// RequiresSameAction reports whether two suspicions differ only in an unimportant change of the delay.
func (s Suspicion) RequiresSameAction(other Suspicion) bool {
	return s.Cause == other.Cause && s.IsSevere() == other.IsSevere() && s.IsLasting == other.IsLasting
}

const (
	// MinMembers is the number of brokers that a verdict needs: the suspect and two observers.
	MinMembers = 3
	// maxTargets keeps the cost of the probes on each broker independent of the size of the cluster.
	maxTargets = 4
)

// ChooseTargets returns the brokers that self probes, and that probe self: its nearest neighbours in a ring of members.
// members must be sorted.
func ChooseTargets(members []replicate.NodeID, self replicate.NodeID) (targets []replicate.NodeID) {
	at := slices.Index(members, self)
	if at < 0 || len(members) < MinMembers {
		return nil
	}
	for i, id := range members {
		distance := max(i-at, at-i)
		if i != at && min(distance, len(members)-distance) <= maxTargets/2 {
			targets = append(targets, id)
		}
	}
	return targets
}

// Verdict reports whether the suspicions against one of memberCount brokers make it degraded. It returns the suspicion
// with the longest delay that a majority of the observers confirms. It sorts its argument.
func Verdict(suspicions []Suspicion, memberCount int) (confirmed Suspicion, isDegraded bool) {
	majority := max(min(memberCount-1, maxTargets)/2+1, MinMembers-1)
	if len(suspicions) < majority {
		return Suspicion{}, false
	}
	slices.SortStableFunc(suspicions, func(a, b Suspicion) int { return cmp.Compare(b.Delay, a.Delay) })
	return suspicions[majority-1], true
}
