package health

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// unfinalizedUpgradeAge is the trial period of a release, after which the operator is reminded to finalize it.
const unfinalizedUpgradeAge = 7 * day

const showUpgradeCommand = "felix cluster upgrade"

// An Upgrade describes a change of the cluster version. Each broker derives it from the catalog and the
// heartbeats. It is not part of a Report, so it does not depend on the releases of the other brokers.
type Upgrade struct {
	TargetVersion int
	CanFinalize   bool     // every broker supports TargetVersion, whose finalization has not begun
	IsFinalizing  bool     // the finalization has begun
	WaitingFor    []string // the brokers that prevent the finalization from beginning or ending
}

// checkUpgradeIncomplete raises a problem if brokers still run different releases an hour after the last
// restart. Unless the cluster versions show which release is newer, it assumes that the most recently
// restarted broker runs the intended release.
func checkUpgradeIncomplete(c *ruleEvaluation) {
	known := slices.DeleteFunc(slices.Clone(c.Brokers), func(b Broker) bool { return b.Version == "" })
	slices.SortFunc(known, func(a, b Broker) int { return cmp.Compare(a.Uptime, b.Uptime) })
	i := slices.IndexFunc(known, func(b Broker) bool { return b.Version != known[0].Version })
	if i < 0 || !c.meetsThreshold("versions", known[0].Uptime >= hour, true) {
		return
	}
	upgraded, next := known[0], known[i]
	if slices.Contains(c.Upgrade.WaitingFor, upgraded.Name) {
		upgraded, next = next, upgraded
	}
	c.raise(Problem{
		Subject:     "versions",
		Broker:      next.Name,
		Since:       c.timeAgo(known[0].Uptime),
		Description: fmt.Sprintf("%s runs %s, and %s runs %s", next.Name, next.Version, upgraded.Name, upgraded.Version),
		Impact:      "The releases are compatible, but new features stay disabled until the upgrade is complete.",
		Advice: fmt.Sprintf("After this command returns, install %s on %s and restart it, or else roll %s back.",
			upgraded.Version, next.Name, upgraded.Name),
		SuggestedCommand: waitForStableCommand,
	})
}

// checkUpgradeUnfinalized measures the age of an upgrade by the longest uptime, because brokers store nothing
// about an upgrade before its finalization.
func checkUpgradeUnfinalized(c *ruleEvaluation) {
	var age Seconds
	for i := range c.Brokers {
		age = max(age, c.Brokers[i].Uptime)
	}
	if !c.Upgrade.CanFinalize || !c.meetsThreshold("versions", age >= unfinalizedUpgradeAge, true) {
		return
	}
	c.raise(Problem{
		Subject:     "versions",
		Description: fmt.Sprintf("every broker supports cluster version %d, but it is not finalized", c.Upgrade.TargetVersion),
		Impact:      "New features stay disabled, and a later release may reject the data directory.",
		Advice:      "Take a backup first. After the finalization, no broker can return to the previous release.",

		SuggestedCommand: showUpgradeCommand + " --finalize",
	})
}

func checkUpgradeStalled(c *ruleEvaluation) {
	if !c.Upgrade.IsFinalizing {
		return
	}
	awaited := cmp.Or(strings.Join(c.Upgrade.WaitingFor, ", "), "the leader of the catalog")
	c.raise(Problem{
		Subject:     "versions",
		Description: fmt.Sprintf("the finalization of cluster version %d waits for %s", c.Upgrade.TargetVersion, awaited),
		Impact:      "New features stay disabled, and a rollback is no longer possible.",
		Advice:      "Start each missing broker with the new release, or replace it. If it is running, check its disk.",

		SuggestedCommand: showUpgradeCommand,
	})
}
