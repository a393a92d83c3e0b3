package monitor

import (
	"context"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/cluster/upgrade"
)

// UpgradeStatus returns the progress of an upgrade. It waits up to peerQueryTimeout for the releases of the
// other brokers, because the latest evaluation may predate a restart.
func (m *Monitor) UpgradeStatus(ctx context.Context) api.UpgradeStatus {
	releases := map[string]string{m.config.NodeName: m.config.Version}
	ctx, cancel := context.WithTimeout(ctx, peerQueryTimeout)
	defer cancel()
	// The status shows no release for a peer that does not respond.
	_ = queryPeers(ctx, m.config.Node, summaryMethod, struct{}{}, func(nodeName string, r peerReport) {
		if r.Report != nil {
			releases[nodeName] = r.Report.Broker.Version
		}
	})
	return m.describeUpgrade(releases)
}

// ActiveVersion returns that field of UpgradeStatus, and does not block.
func (m *Monitor) ActiveVersion() int { return m.describeUpgrade(nil).ActiveVersion }

// describeUpgrade is like UpgradeStatus, but takes the releases by broker name, and does not block.
func (m *Monitor) describeUpgrade(releases map[string]string) api.UpgradeStatus {
	status := upgrade.ClusterStatus(m.config.Node.View(), releases)
	if m.config.Node.IsOutdated() {
		status.NextStep = "install a newer release on " + m.config.NodeName +
			", because the other brokers require a later cluster version"
	}
	return status
}

// sampleUpgrade returns the input of the health rules about upgrades.
func (m *Monitor) sampleUpgrade() health.Upgrade {
	s := m.describeUpgrade(nil)
	return health.Upgrade{
		TargetVersion: s.TargetVersion, WaitingFor: s.WaitingFor,
		CanFinalize: s.Phase == api.UpgradeReady, IsFinalizing: s.Phase == api.UpgradeFinalizing,
	}
}

func (m *Monitor) emitVersionMetrics(emit emitFunc) {
	version, supported := m.config.Catalog.Version(), m.config.Catalog.SupportedVersions()
	emit(`felix_version{kind="active"}`, float64(version.Active))
	emit(`felix_version{kind="required"}`, float64(version.Required))
	emit(`felix_version{kind="min_supported"}`, float64(supported.Min))
	emit(`felix_version{kind="max_supported"}`, float64(supported.Max))
}
