package catalog

import (
	"context"
	"fmt"
	"strings"
	"time"

	"felix/core/compat"
	"felix/replicate/placement"
)

// This file stores the cluster version and enforces it for catalog entries; see package compat.

// A Build describes the cluster versions of a program, and the entries that they allow.
type Build struct {
	Versions compat.Range
	gates    []gate
}

// A gate rejects the entries that use a feature until the feature's version is active.
type gate struct {
	feature  compat.Feature
	isUsedBy func(*entry) bool
}

// ThisBuild describes this program. It needs a gate for every op, key and value that its oldest version lacks.
func ThisBuild() Build { return Build{Versions: compat.Supported()} }

// TestFeaturePrefix begins the names of the streams that only the newest version of NextBuild allows.
const TestFeaturePrefix = "next-version-"

// TestFeatureRetention is a retention that only the newest version of NextBuild allows in a change of settings.
const TestFeatureRetention = 12345 * time.Hour

// NextBuild imitates the next release in tests. It supports one more version than ThisBuild, with two gated features.
func NextBuild() Build {
	b := ThisBuild()
	b.Versions.Max++
	b.gates = append(b.gates, gate{
		feature:  compat.Feature{Name: "test streams", Since: b.Versions.Max},
		isUsedBy: func(e *entry) bool { return e.Config != nil && strings.HasPrefix(e.Config.Name, TestFeaturePrefix) },
	}, gate{
		feature:  compat.Feature{Name: "test retention", Since: b.Versions.Max},
		isUsedBy: func(e *entry) bool { return e.Settings != nil && e.Settings.Retention.MaxAge == TestFeatureRetention },
	})
	return b
}

// Version returns the cluster version.
func (st *State) Version() compat.State { return st.version }

// Version returns the cluster version that this broker has applied. It may be called on an event loop.
func (c *Catalog) Version() compat.State { return *c.version.Load() }

// SupportedVersions returns the cluster versions of this broker's build.
func (c *Catalog) SupportedVersions() compat.Range { return c.cfg.Build.Versions }

// FinalizeStandalone raises the cluster version of a standalone broker to target, and blocks on the disk. It does nothing
// if that version has been reached. Rejections wrap placement.ErrRejected. A cluster uses placement.View.FinalizeUpgrade.
func (c *Catalog) FinalizeStandalone(ctx context.Context, target compat.Version) error {
	_, err := c.execute(ctx, func() (*entry, error) {
		switch {
		case target <= c.state.version.Active:
			return nil, nil
		case c.state.layout != nil:
			return nil, fmt.Errorf("%w: the broker has started a cluster; repeat the command", placement.ErrRejected)
		case target > c.SupportedVersions().Max:
			return nil, fmt.Errorf("%w: cluster version %d is not supported by this broker; install the new release first",
				placement.ErrRejected, target)
		}
		return &entry{Op: opSetVersion, Version: target}, nil
	}, nil)
	return err
}

// raiseVersion returns the cluster version after e, without the entries that e contains.
func (e *entry) raiseVersion(v compat.State) compat.State {
	next := compat.Finalized(e.Version)
	if e.LayoutStep != nil {
		next = e.LayoutStep.Version()
	}
	return compat.State{Active: max(v.Active, next.Active), Required: max(v.Required, next.Required)}
}

// checkGates returns a *compat.FeatureError if the active version does not allow e. The caller holds c.mu.
func (c *Catalog) checkGates(e *entry) error {
	for _, g := range c.cfg.Build.gates {
		if err := c.state.version.Allow(g.feature); err != nil && g.isUsedBy(e) {
			return err
		}
	}
	return nil
}

// prepareVersion runs before e is written to the journal. If e requires a newer version, it checks that this build
// supports that version, and excludes older builds from the data directory. The caller holds c.mu.
func (c *Catalog) prepareVersion(e *entry) error {
	next := e.raiseVersion(c.state.version)
	if next.Required == c.state.version.Required {
		return nil
	}
	if err := c.SupportedVersions().Check(next); err != nil || c.cfg.RequireVersion == nil {
		return err
	}
	if err := c.cfg.RequireVersion(next.Required); err != nil {
		return fmt.Errorf("%w: %w", ErrJournalWrite, err)
	}
	return nil
}

// StartAt sets the cluster version of a new or rebuilt catalog. The first Lanes.Set or snapshot stores it.
func (st *State) StartAt(v compat.Version) { st.version = compat.Finalized(v) }
