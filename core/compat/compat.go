package compat

import (
	"fmt"
	"strconv"
)

// A Version is a cluster version. The numbers are stored, and are never reused.
type Version int

// First is the version of the oldest stored data. Data that names no version has this one.
const First Version = 14

// Baseline is the oldest version at which this build runs. Data of an earlier version is raised to it when it is opened
// or restored.
const Baseline Version = 21

// Supported returns the versions of this build.
func Supported() Range { return Range{Min: Baseline, Max: Baseline} }

// Raised returns the version that stored data of version v has once it is opened.
func (v Version) Raised() Version { return max(v, Baseline) }

// A Range holds the versions that a build supports. It includes both limits.
type Range struct{ Min, Max Version }

// String returns text such as "21" or "21 to 22".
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

// CheckPeer returns an error if another broker, whose newest version is given, cannot share a cluster with this build
// at any version. The text continues a sentence that starts with the name of that broker.
func CheckPeer(newest Version) error {
	if newest >= Baseline {
		return nil
	}
	return fmt.Errorf("runs a release from before cluster version %d, which cannot share a cluster with this release; "+
		"stop all brokers, install this release on each of them, and start them again", Baseline)
}
