package upgrade

import (
	"fmt"
	"slices"
	"strings"

	"felix/broker/api"
	"felix/core/compat"
	"felix/replicate/placement"
)

// ClusterStatus returns the status of a cluster. releases holds the known releases by broker name, and may be nil.
// A version counts as active only when no reachable broker would still reject its features.
func ClusterStatus(v *placement.View, releases map[string]string) api.UpgradeStatus {
	version := v.Version()
	var brokers []api.BrokerVersion
	var lagging []string
	for _, node := range v.CurrentNodes() {
		b := api.BrokerVersion{Name: node.Name}
		if status := v.NodeStatuses[node.ID]; status != nil {
			recorded := max(status.RequiredVersion, v.ActiveVersion)
			b = reachableBroker(node.Name, releases[node.Name], status.Versions(), recorded)
			version.Required = max(version.Required, recorded) // the local catalog may lag
			if status.ActiveVersion < v.ActiveVersion {
				version.Active = min(version.Active, status.ActiveVersion)
				lagging = append(lagging, node.Name)
			}
		}
		brokers = append(brokers, b)
	}
	slices.SortStableFunc(brokers, func(a, b api.BrokerVersion) int { return strings.Compare(a.Name, b.Name) })
	status := describe(version, brokers)
	if len(lagging) > 0 {
		status.WaitingFor = slices.Sorted(slices.Values(lagging))
	}
	return status
}

func reachableBroker(name, release string, supported compat.Range, recorded compat.Version) api.BrokerVersion {
	return api.BrokerVersion{
		Name: name, Reachable: true, Release: release,
		MinVersion: int(supported.Min), MaxVersion: int(supported.Max), RequiredVersion: int(recorded),
	}
}

func describe(version compat.State, brokers []api.BrokerVersion) api.UpgradeStatus {
	s := api.UpgradeStatus{
		ActiveVersion: int(version.Active), RequiredVersion: int(version.Required),
		TargetVersion: int(version.Required), Brokers: brokers,
	}
	if version.Required > version.Active {
		s.Phase = api.UpgradeFinalizing
		s.WaitingFor = names(brokers, func(b api.BrokerVersion) bool { return b.RequiredVersion < s.TargetVersion })
	} else {
		for _, b := range brokers {
			s.TargetVersion = max(s.TargetVersion, b.MaxVersion)
		}
		remaining := names(brokers, func(b api.BrokerVersion) bool { return b.MaxVersion < s.TargetVersion })
		switch {
		case s.TargetVersion == s.ActiveVersion && len(remaining) == 0:
			s.Phase = api.UpgradeFinalized
		case s.TargetVersion == s.ActiveVersion:
			s.Phase = api.UpgradeUnknown
		case len(remaining) == 0:
			s.Phase = api.UpgradeReady
		default:
			s.Phase = api.UpgradeRolling
		}
		s.WaitingFor = remaining
	}
	s.RollbackPossible = s.RequiredVersion < s.TargetVersion
	s.NextStep = nextStep(&s)
	return s
}

// nextStep returns the advice for an operator. It never suggests a restart while another broker is down.
func nextStep(s *api.UpgradeStatus) string {
	unreachable := strings.Join(names(s.Brokers, func(b api.BrokerVersion) bool { return !b.Reachable }), ", ")
	switch {
	case unreachable != "" && s.Phase == api.UpgradeFinalizing:
		return fmt.Sprintf("start or replace %s, with a release that supports cluster version %d",
			unreachable, s.TargetVersion)
	case unreachable != "":
		return "start or replace " + unreachable + " before you stop another broker"
	case s.Phase == api.UpgradeFinalizing:
		return "wait for the finalization; if it takes more than a few seconds, run `felix doctor`"
	case s.Phase == api.UpgradeRolling:
		return "unless you are rolling back, run `felix cluster status --wait 10m`, and then restart " +
			s.WaitingFor[0] + " with the new release"
	case s.Phase == api.UpgradeReady:
		return "when you no longer need a rollback, run `felix cluster upgrade --finalize`"
	case releasesDiffer(s.Brokers):
		return "install the same release on all brokers, one at a time; no finalization is needed"
	}
	return ""
}

func releasesDiffer(brokers []api.BrokerVersion) bool {
	releases := map[string]bool{}
	for _, b := range brokers {
		if b.Release != "" {
			releases[b.Release] = true
		}
	}
	return len(releases) > 1
}

// names returns the names of the matching brokers.
func names(brokers []api.BrokerVersion, matches func(api.BrokerVersion) bool) (all []string) {
	for _, b := range brokers {
		if matches(b) {
			all = append(all, b.Name)
		}
	}
	return all
}
