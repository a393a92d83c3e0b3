package broker

import (
	"context"
	"fmt"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/core/compat"
	"felix/core/pace"
)

const (
	// finalizeTimeout limits FinalizeUpgrade. A finalization needs two catalog changes and one heartbeat.
	finalizeTimeout = time.Minute
	// finalizePollInterval is the time between two checks of the active version.
	finalizePollInterval = 20 * time.Millisecond
)

// ClusterVersions returns the oldest and the newest cluster version that this program supports. The cluster
// version determines the formats and features that brokers use; see docs/operations/upgrades/upgrade.md.
func ClusterVersions() (oldest, newest int) {
	return int(thisBuild.Versions.Min), int(thisBuild.Versions.Max)
}

// UpgradeStatus returns the cluster version, and the versions that each broker supports. It needs no quorum,
// and waits at most 1 s for other brokers.
func (b *Broker) UpgradeStatus(ctx context.Context) api.UpgradeStatus {
	return b.monitor.UpgradeStatus(ctx)
}

// FinalizeUpgrade raises the cluster version, which enables the features of a new release. This cannot be
// undone: releases that do not support the version can no longer open the data. version is usually the
// TargetVersion of [Broker.UpgradeStatus]. The call does nothing if that version has been reached.
//
// It fails without a change unless every broker is reachable and supports the version. Otherwise it blocks
// until the version is active on every reachable broker, ctx ends, or a minute has passed. A finalization that has
// begun continues in the background, and the call can be repeated.
func (b *Broker) FinalizeUpgrade(ctx context.Context, version int) error {
	ctx, cancel := context.WithTimeout(ctx, finalizeTimeout)
	defer cancel()
	if err := b.beginFinalization(ctx, version); err != nil {
		return fmt.Errorf("finalize upgrade: %w", err)
	}
	for b.monitor.ActiveVersion() < version {
		if !pace.Sleep(ctx, finalizePollInterval) {
			awaited := append(b.UpgradeStatus(ctx).WaitingFor, "the leader of the catalog")
			return fmt.Errorf("finalize upgrade: cluster version %d still waits for %s: %w",
				version, strings.Join(awaited, ", "), ctx.Err())
		}
	}
	return nil
}

// beginFinalization blocks until the catalog has stored the first step of a finalization.
func (b *Broker) beginFinalization(ctx context.Context, version int) error {
	target := compat.Version(version)
	if target < compat.First {
		return fmt.Errorf("%w: version is %d; give the target version that `felix cluster upgrade` shows",
			catalog.ErrInvalid, version)
	}
	if target <= b.catalog.Version().Required {
		return nil
	}
	if n := b.membership.Node(); n != nil {
		return n.FinalizeUpgrade(ctx, target)
	}
	if err := b.catalog.FinalizeStandalone(ctx, target); err != nil {
		return err
	}
	b.log.Info("the upgrade is finalized", "cluster_version", version)
	return nil
}

// logUnfinalizedUpgrade logs a reminder if this build supports a newer version than the active version.
func (b *Broker) logUnfinalizedUpgrade() {
	active, supported := b.catalog.Version().Active, b.catalog.SupportedVersions()
	if active < supported.Max {
		b.log.Info("the upgrade has not been finalized, so new features are disabled; see `felix cluster upgrade`",
			"cluster_version", int(active), "supported", supported.String())
	}
}
