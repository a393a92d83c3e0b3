package catalog

import (
	"cmp"
	"fmt"
	"slices"

	"felix/broker/internal/base/model"
	"felix/fanout"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// This file rejects the entries of later builds whose keys are known, but whose values are not.

// checkEnums returns an error if e, or an entry within it, has an unknown op or enum value. It ignores values that are
// only displayed, and the actions of permissions, which grant nothing if they are unknown.
func (e *entry) checkEnums() error {
	switch e.Op {
	case opSetVersion, opSetLanes, opCreateTenant, opDeleteTenant, opCreateNamespace, opDeleteNamespace,
		opCreateStream, opPatchStream, opDeleteStream, opStartMove, opFinishMove, opChangeAccess, opChangeLayout,
		opSnapshot, opSnapshotPart, opDeletedNames, opAccessState, opAudit, opSetBucket:
	default:
		return fmt.Errorf("unknown op %q", e.Op)
	}
	var err error
	if c := e.Config; c != nil {
		err = cmp.Or(checkNumber("kind", c.Kind, model.KindCache),
			checkNumber("routing", c.Routing, record.RoutingJumpHash), checkSettingsEnums(c.Settings()))
	}
	if e.Settings != nil {
		err = cmp.Or(err, checkSettingsEnums(*e.Settings))
	}
	if e.LayoutStep != nil {
		err = cmp.Or(err, checkLayoutEnums(&e.LayoutStep.Layout))
	}
	for i := range e.Entries {
		err = cmp.Or(err, e.Entries[i].checkEnums())
	}
	return err
}

func checkSettingsEnums(s model.Settings) error {
	if !s.Compression.IsValid() {
		return fmt.Errorf("unknown compression %q", s.Compression)
	}
	return cmp.Or(
		checkNumber("on_slow", s.OnSlow, fanout.CatchUp),
		checkNumber("fsync_mode", s.FsyncMode, wal.None),
		checkWord("cleanup policy", s.Compaction.Policy,
			model.CleanupDelete, model.CleanupCompact, model.CleanupCompactDelete))
}

func checkLayoutEnums(l *placement.Layout) (err error) {
	if l.CARotation != nil {
		err = checkWord("CA phase", l.CARotation.Phase,
			placement.CATrust, placement.CAReissue, placement.CARetire, placement.CADone)
	}
	for _, n := range l.Nodes {
		err = cmp.Or(err, checkWord("node state", n.State,
			placement.Joining, placement.Active, placement.Draining, placement.Leaving, placement.Removed))
	}
	for _, lane := range l.Lanes {
		for _, r := range lane.Replicas {
			err = cmp.Or(err, checkWord("role", r.Role, placement.RoleVoter, placement.RoleLearner, placement.RoleLeaving))
		}
	}
	return err
}

// checkNumber returns an error if the value of the named enum exceeds last.
func checkNumber[T ~uint8](name string, value, last T) error {
	if value > last {
		return fmt.Errorf("unknown %s %d", name, uint8(value))
	}
	return nil
}

// checkWord returns an error unless the value of the named enum is empty or known.
func checkWord[T ~string](name string, value T, known ...T) error {
	if value != "" && !slices.Contains(known, value) {
		return fmt.Errorf("unknown %s %q", name, string(value))
	}
	return nil
}
