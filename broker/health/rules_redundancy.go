package health

import (
	"fmt"
	"slices"
	"strings"
)

// quorumOf returns the number of voters that must store a write before it is acknowledged.
func quorumOf(voters int) int { return voters/2 + 1 }

func checkLowRedundancy(c *ruleEvaluation) {
	c.checkVoterCounts()
	c.checkQuorumZones()
}

// checkVoterCounts reports the lanes that have fewer voters than the replication factor.
func (c *ruleEvaluation) checkVoterCounts() {
	fewest := c.ReplicationFactor
	for _, l := range c.Lanes {
		fewest = min(fewest, l.Voters)
	}
	lanes, _, _ := c.selectLanes(func(l Lane) bool { return l.Voters < c.ReplicationFactor })
	if lanes == nil {
		return
	}
	disks, impact := "one disk", "The loss of that disk loses acknowledged records."
	if quorum := quorumOf(fewest); quorum > 1 {
		disks = fmt.Sprint(quorum, " disks")
		impact = fmt.Sprintf("The loss of %s at the same time can lose acknowledged records.", disks)
	}
	p := Problem{
		Subject: "voters",
		Description: fmt.Sprintf("%d of %d lanes acknowledge writes on %s instead of %d",
			len(lanes), len(c.Lanes), disks, quorumOf(c.ReplicationFactor)),
		Impact:           impact,
		Advice:           "New replicas vote only after they have caught up. This command waits for them:",
		SuggestedCommand: waitForStableCommand,
		Evidence:         []string{"lanes " + strings.Join(lanes, ", ")},
	}
	staying := slices.DeleteFunc(slices.Clone(c.Brokers), func(b Broker) bool { return b.State == stateLeaving })
	if missing := c.ReplicationFactor - len(staying); missing > 0 {
		p.Advice = fmt.Sprintf("The replication factor %d needs as many brokers, and the cluster has %d. Add %s.",
			c.ReplicationFactor, len(staying), formatCount(uint64(missing), "broker"))
		p.SuggestedCommand = "felix cluster invite"
	} else if c.PlacementPaused && fewest > 1 { // a pause does not stop the replication of a sole voter
		p.Advice = "Placement is paused, so no new replica is created."
		p.SuggestedCommand = "felix cluster resume"
	}
	c.raise(p)
}

// checkQuorumZones reports the lanes that have a quorum in one zone, unless all brokers are in that zone.
func (c *ruleEvaluation) checkQuorumZones() {
	zones := map[string]bool{}
	for _, b := range c.Brokers {
		if b.Zone != "" && b.State != stateLeaving {
			zones[b.Zone] = true
		}
	}
	hasQuorumInOneZone := func(l Lane) bool { return l.Voters > 1 && l.QuorumZone != "" }
	first := slices.IndexFunc(c.Lanes, hasQuorumInOneZone)
	if len(zones) < 2 || first < 0 {
		return
	}
	lanes, _, _ := c.selectLanes(hasQuorumInOneZone)
	c.raise(Problem{
		Subject: "zones",
		Description: fmt.Sprintf(
			"%d of %d lanes can acknowledge writes within one zone, such as lane %s within zone %s",
			len(lanes), len(c.Lanes), c.Lanes[first].Name, c.Lanes[first].QuorumZone),
		Impact: "An outage of that zone stops these lanes, and the loss of its disks can lose acknowledged records.",
		Advice: "Spread the brokers evenly over at least three zones. felix then moves the replicas, " +
			"unless placement is paused.",
		SuggestedCommand: "felix cluster nodes ls",
		Evidence:         []string{"lanes " + strings.Join(lanes, ", ")},
	})
}
