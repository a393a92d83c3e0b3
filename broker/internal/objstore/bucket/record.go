package bucket

import "cmp"

// A Record is the catalog's knowledge of the bucket. It is zero until the cluster first claims a prefix.
type Record struct {
	// Timeline is zero after a restore.
	Timeline Timeline `json:"timeline,omitzero"`
	// Location is the objstore.Location at which the last timeline was claimed.
	Location string `json:"location,omitzero"`
	// Pending means that the claim may not be stored yet. Because the catalog gets the timeline first, a cluster
	// recognizes its own claim after a crash.
	Pending bool `json:"pending,omitzero"`
	// RestoredFrom is the timeline of the cluster from whose backup this cluster was restored.
	RestoredFrom Timeline `json:"restored_from,omitzero"`
	// NeedsNoObjects is set between a restore and the take-over, if the restore has put all records on the disks.
	NeedsNoObjects bool `json:"needs_no_objects,omitzero"`
	// Released is the timeline in which an operator last gave up all earlier timelines.
	Released Timeline `json:"released,omitzero"`
}

// Restored returns the record of a cluster that is restored from a backup with r.
func (r Record) Restored() Record {
	return Record{Location: r.Location, RestoredFrom: cmp.Or(r.Timeline, r.RestoredFrom), Released: r.Released}
}

// WithNextTimeline returns the record of a cluster that leaves its timeline, whose objects then stay until their
// release. The next timeline is claimed like a cluster's first one. A record without a timeline is returned unchanged.
func (r Record) WithNextTimeline(random uint64) Record {
	if r.Timeline.IsZero() {
		return r
	}
	if !r.Pending { // A pending timeline may have no claim, which the next number would need.
		r.Timeline.Number++
	}
	r.Timeline.Random = random
	r.Pending = true
	return r
}

// MaySweep reports whether the owner may delete the objects of t that nothing refers to.
func (r Record) MaySweep(t Timeline) bool {
	return !r.Timeline.IsZero() && (t == r.Timeline || t.Compare(r.Released) < 0)
}

// isElsewhere reports whether the cluster has claimed another location.
func (r Record) isElsewhere(location string) bool {
	return r.hasUsedStore() && !r.Timeline.IsZero() && r.Location != location
}

// hasUsedStore reports whether the cluster, or the cluster from which it was restored, has completed a claim.
func (r Record) hasUsedStore() bool { return !r.isNew() || r.Timeline.Number > 1 }

// isNew reports whether the cluster has yet to complete a claim, and needs no take-over for it.
func (r Record) isNew() bool { return r.Pending || r == Record{} }
