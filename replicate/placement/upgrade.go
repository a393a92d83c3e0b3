package placement

import (
	"fmt"
	"strings"

	"felix/core/compat"
)

// This file implements the two steps of a finalization, which package compat describes.

// Version returns the cluster version.
func (l *Layout) Version() compat.State {
	return compat.State{Active: l.ActiveVersion, Required: max(l.ActiveVersion, l.RequiredVersion)}
}

// Versions returns the cluster versions that the node's build supports.
func (s *NodeStatus) Versions() compat.Range {
	return compat.Range{Min: s.MinVersion, Max: s.MaxVersion}
}

// FinalizeUpgrade begins the finalization of a version, which NextStep completes. It is rejected unless every node is
// reachable and supports that version. It returns no step if the finalization has already begun.
func (v *View) FinalizeUpgrade(target compat.Version) (*Step, error) {
	if target <= v.Version().Required {
		return nil, nil
	}
	var unreachable, outdated []string
	for _, n := range v.CurrentNodes() {
		switch status := v.NodeStatuses[n.ID]; {
		case status == nil:
			unreachable = append(unreachable, n.Name)
		case status.MaxVersion < target:
			outdated = append(outdated, n.Name)
		}
	}
	if len(outdated) > 0 {
		return rejectf("cluster version %d is not supported by %s; install the new release there first",
			target, strings.Join(outdated, ", "))
	}
	if len(unreachable) > 0 {
		return rejectf("cluster version %d needs every broker, but %s cannot be reached; start each missing broker, "+
			"or remove it with `felix cluster nodes rm`", target, strings.Join(unreachable, ", "))
	}
	return &Step{Layout{RequiredVersion: target}, fmt.Sprintf("cluster version %d is being finalized", target)}, nil
}

// activateVersion returns the step that completes a finalization, or nil if that step is not due.
func (v *View) activateVersion() *Step {
	if v.RequiredVersion <= v.ActiveVersion {
		return nil
	}
	for _, n := range v.CurrentNodes() {
		if status := v.NodeStatuses[n.ID]; status == nil || status.RequiredVersion < v.RequiredVersion {
			return nil
		}
	}
	return &Step{Layout{ActiveVersion: v.RequiredVersion}, fmt.Sprintf("cluster version %d is active", v.RequiredVersion)}
}
