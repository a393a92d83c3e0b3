package membership

import (
	"os"
	"slices"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/replicate/peer"
)

// UnreadyReasons returns the cluster-related reasons why clients should use another broker.
func (m *Membership) UnreadyReasons() (reasons []string) {
	n := m.Node()
	if n == nil {
		return nil
	}
	if n.Removed() {
		return []string{"this broker " + peer.ErrRemoved.Error()}
	}
	r := n.Report()
	if !slices.ContainsFunc(r.Lanes, func(l api.LaneReport) bool { return l.Leader != "" }) {
		reasons = append(reasons, "no lane has a leader that this broker can reach")
	}
	if m.catalogIsStale.Load() {
		reasons = append(reasons, staleCatalogMessage)
	} else if m.config.Host.RequiresAuth() && m.catalog.Freshness.IsReturning() {
		reasons = append(reasons, "this broker has not caught up with its cluster's catalog")
	}
	return reasons
}

// catalogStaleness returns how long ago this node last confirmed that its catalog was current. The
// time of that confirmation survives restarts: it is stored, accurate to a minute, as the
// modification time of meta/cluster.
func (m *Membership) catalogStaleness(n *cluster.Node) time.Duration {
	staleness, confirmedSinceStart := n.CatalogStaleness()
	file := m.config.Dir.MetaPath(datadir.ClusterIdentityFile)
	now := m.config.Now()
	info, err := os.Stat(file)
	switch {
	case err != nil:
	case !confirmedSinceStart:
		return max(staleness, now.Sub(info.ModTime())-time.Minute)
	case now.Add(-staleness).Sub(info.ModTime()) > time.Minute:
		// A failure only makes the catalog look older after a restart.
		_ = os.Chtimes(file, now, now.Add(-staleness))
	}
	return staleness
}

const staleCatalogMessage = "this broker has not reached its cluster's quorum for longer than " +
	"access_stale_max, so it rejects clients whose permissions may have been revoked; " +
	"use another broker, or the socket admin.sock on this broker's machine"

// isTooStaleFor reports whether the catalog is too old to admit a credential. Root credentials do not depend on it. An
// operator may still read the status and the metrics, because alerts depend on them during a loss of quorum.
func (m *Membership) isTooStaleFor(c *auth.Credential) bool {
	if !m.catalogIsStale.Load() || c.Root {
		return false
	}
	// After a long stop, clients must not wait for the next RunMaintenance.
	staleness, confirmedSinceStart := m.Node().CatalogStaleness()
	if confirmedSinceStart && staleness < MaintenanceInterval {
		return false
	}
	grants := m.catalog.Access.Tenant(c.Tenant).Grants(c.Identity)
	return !c.IsForStatus || grants.AllowedActions(rbac.ClusterObject) == 0
}
