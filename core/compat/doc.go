// Package compat defines the cluster version, which lets builds of different releases share a cluster and a data
// directory. docs/operations/upgrades/upgrade.md describes it for operators, and CONTRIBUTING.md says how to
// add a feature.
//
// # Rules
//
// The catalog stores one cluster version, also on a standalone broker. It covers every stored format, the protocol
// between brokers, and backups. Each build supports a Range of versions.
//
//  1. A build writes and sends only what the active version allows. Installing a build that supports the active version
//     therefore changes no format, and the previous build can be installed again.
//  2. A build reads the data of every version since First, whichever version is active. A peer may have learned of a
//     newer version first, and old data stays on disk.
//  3. The version never decreases. A new data directory starts at the build's newest version. Above Baseline, only an
//     operator raises the version.
//
// # The baseline
//
// Stored versions below Baseline are read as Baseline. That needs no catalog entry and no quorum, so every replica
// arrives at the same state, and the next snapshot stores it. Before a broker opens its lanes, it records the version
// in its data directory, which earlier builds then reject. Brokers of those builds are not admitted, so a cluster
// reaches the baseline by stopping all its brokers once. Raising a version rewrites no data, so no entry's effect may
// depend on the version at which it is applied.
//
// # Finalization
//
// A broker can be replaced with an older build at any moment, so it is not enough to check the running builds once.
// Finalization has two steps, as in CockroachDB:
//
//  1. If every broker supports the new version, the catalog raises State.Required. Each broker records that version in
//     its data directory before it applies the entry. From then on, older builds reject the directory, and the cluster
//     admits none of them.
//  2. When every broker has reported the first step, the catalog raises State.Active, which enables the new features.
//
// The leader of the catalog takes the second step, so an interrupted finalization continues by itself. A standalone
// broker takes both steps at once. Packages placement, catalog and datadir implement the steps.
package compat
