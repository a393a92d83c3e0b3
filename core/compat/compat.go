package compat

import (
	"fmt"
	"strconv"
)

// A Version is a cluster version. The numbers are stored, and are never reused.
type Version int

// First is the version of felix 0.1.0-rc.1. No release has used a lower number. Data that names no version has this one.
const First Version = 14

// WithTransactions is the version that adds Transactions.
const WithTransactions Version = 15

// Transactions covers transactional batches, markers, the state of their coordinator, and the related peer messages.
var Transactions = Feature{Name: "transactions", Since: WithTransactions}

// WithObjectStorage is the version that adds ObjectStorage.
const WithObjectStorage Version = 16

// ObjectStorage covers the continuous backup, tiered streams, their objects, and the related peer messages.
var ObjectStorage = Feature{Name: "object storage", Since: WithObjectStorage}

// WithKafkaMigration is the version that adds the features that a team needs to move from Kafka.
const WithKafkaMigration Version = 17

// KafkaSecurity covers users with SCRAM credentials, and the rules that stand for Kafka's ACLs.
var KafkaSecurity = Feature{Name: "Kafka users and ACLs", Since: WithKafkaMigration}

// WideStreams covers streams and caches with more than 1,024 shards, whose storage IDs have another layout.
var WideStreams = Feature{Name: "more than 1,024 shards in a stream", Since: WithKafkaMigration}

// ShareGroups covers the stored members and settings of Kafka's share groups, and the related peer messages.
var ShareGroups = Feature{Name: "share groups", Since: WithKafkaMigration}

// WithSafeRestores is the version that adds the formats which keep the last good copy of data, and make restores consistent.
const WithSafeRestores Version = 18

// ConsistentCuts means that every broker can pin its lanes at a cut, so every backup since this version is such a cut.
// At earlier versions, that depends on the release that has taken the backup.
var ConsistentCuts = Feature{Name: "consistent cuts for backups", Since: WithSafeRestores}

// PartialTierRepairs covers the entries of a tiered shard's directory that stand for a part of an object or a page.
var PartialTierRepairs = Feature{Name: "repairs of partly lost tiered objects", Since: WithSafeRestores}

// IncompletePoints covers the restore points that lack the recent writes of some lanes. An older sweeper would delete
// their objects.
var IncompletePoints = Feature{Name: "incomplete restore points", Since: WithSafeRestores}

// WithLeaderHints is the version that adds LeaderHints.
const WithLeaderHints Version = 19

// LeaderHints covers the leader epochs for Kafka clients that increase with each leader, and the catalog entries that
// order them across deletions. An older broker would reject those epochs.
var LeaderHints = Feature{Name: "leader hints for Kafka clients", Since: WithLeaderHints}

// WithClientControl is the version that lets operators see and limit single clients.
const WithClientControl Version = 20

// IdentityQuotas covers the stored quotas of principals.
var IdentityQuotas = Feature{Name: "quotas of identities", Since: WithClientControl}

// RemoteConnections covers the peer messages that list and close the connections of another broker.
var RemoteConnections = Feature{Name: "connections of other brokers", Since: WithClientControl}

// RemoteTrends covers the peer message for the console's charts of a stream or group.
var RemoteTrends = Feature{Name: "charts of streams and groups in a cluster", Since: WithClientControl}

// Supported returns the versions of this build.
func Supported() Range { return Range{Min: First, Max: WithClientControl} }

// A Range holds the versions that a build supports. It includes both limits.
type Range struct{ Min, Max Version }

// String returns text such as "14" or "14 to 15".
func (r Range) String() string {
	if r.Min == r.Max {
		return strconv.Itoa(int(r.Max))
	}
	return fmt.Sprintf("%d to %d", r.Min, r.Max)
}

// Check returns an *IncompatibleError unless a build with this range can use a cluster or data in state s.
func (r Range) Check(s State) error {
	switch {
	case s.Required > r.Max:
		return &IncompatibleError{Version: s.Required, Supported: r}
	case s.Active < r.Min:
		return &IncompatibleError{Version: s.Active, Supported: r}
	}
	return nil
}

// A State is the version of a cluster or of a standalone broker.
type State struct {
	// Active is the version whose formats and features may be used.
	Active Version
	// Required is the version that every build must support. It exceeds Active only during a finalization.
	Required Version
}

// Finalized returns the state after the finalization of v.
func Finalized(v Version) State { return State{Active: v, Required: v} }

// Allow returns a *FeatureError if f may not be used yet.
func (s State) Allow(f Feature) error {
	if s.Active < f.Since {
		return &FeatureError{Feature: f, Active: s.Active}
	}
	return nil
}

// A Feature writes or sends something that the builds of earlier versions cannot handle.
type Feature struct {
	Name  string // for error messages
	Since Version
}

// A FeatureError reports that a feature was used before its version was finalized.
type FeatureError struct {
	Feature Feature
	Active  Version
}

func (e *FeatureError) Error() string {
	return fmt.Sprintf("the feature %q needs cluster version %d, but version %d is active; "+
		"upgrade all brokers, and then run `felix cluster upgrade --finalize`", e.Feature.Name, e.Feature.Since, e.Active)
}

// An IncompatibleError reports that a build does not support the version of a cluster, a data directory or a backup.
type IncompatibleError struct {
	Version   Version
	Supported Range
}

func (e *IncompatibleError) Error() string {
	remedy := "install a newer release of felix"
	if e.Version < e.Supported.Min {
		remedy = "upgrade one release at a time, and run `felix cluster upgrade --finalize` after each"
	}
	return fmt.Sprintf("the cluster version is %d, but this build supports only %v; %s", e.Version, e.Supported, remedy)
}
