package continuous

import (
	"cmp"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/objstore/bucket"
	"felix/wal"
)

// Status describes the continuous backup of the cluster. The counters cover the work of this process only.
type Status struct {
	// IsActive is set if the cluster has a timeline, so that points are expected. An outage does not clear it.
	IsActive     bool
	IsController bool
	// PointKey and PointTime identify the newest complete point. They are zero if this broker knows of none.
	PointKey  string
	PointTime time.Time
	// Age is the time since PointTime on a monotonic clock. Without a point, it is the time since IsActive was set.
	Age time.Duration
	// Interval is the time between two rounds. Its default depends on the number of lanes.
	Interval time.Duration
	// ChainBytes is the size of the chains that a restore of the newest point downloads.
	ChainBytes int64
	// BasesInProgress is the number of lanes whose new base is due or unfinished.
	BasesInProgress int
	// LastError is the reason why the last round has stored no point, or else why a new base has failed.
	LastError string
	// Corruption describes a missing or corrupt object of the newest point.
	Corruption string
	// RepairedCorruption is the last value of Corruption, for an hour after a new point has made the object unnecessary.
	// Earlier points may still need the object.
	RepairedCorruption string

	Rounds, FailedRounds, Bases, UploadedObjects, UploadedBytes, CorruptObjects uint64
}

// Status returns the current status without blocking.
func (a *Archiver) Status() Status {
	t := &a.status
	r := t.report()
	return Status{
		IsActive: !r.Timeline.IsZero(), IsController: a.controller.Load() != nil,
		Interval: roundInterval(a.config.Settings, len(a.config.Node.LaneIDs())),
		PointKey: r.Point.Key, PointTime: r.Point.Time, Age: r.Age, ChainBytes: r.Point.ChainBytes,
		BasesInProgress: r.Bases, LastError: r.Error, Corruption: r.Corruption, RepairedCorruption: r.Repaired,
		Rounds: t.rounds.Load(), FailedRounds: t.failedRounds.Load(), Bases: t.bases.Load(),
		UploadedObjects: t.uploadedObjects.Load(), UploadedBytes: t.uploadedBytes.Load(),
		CorruptObjects: t.corruptObjects.Load(),
	}
}

// A report is the part of the status that the controller sends to all brokers after each round.
type report struct {
	Timeline bucket.Timeline `json:"timeline"`
	// Term and Number order the reports of a timeline.
	Term       wal.Term      `json:"term"`
	Number     uint64        `json:"number"`
	Point      pointSummary  `json:"point,omitzero"`
	Age        time.Duration `json:"age_nanos"`
	Bases      int           `json:"bases,omitzero"`
	Error      string        `json:"error,omitzero"`
	Corruption string        `json:"corruption,omitzero"`
	Repaired   string        `json:"repaired,omitzero"`
}

// A pointSummary describes a stored point. It is immutable.
type pointSummary struct {
	Key        string    `json:"key"`
	Time       time.Time `json:"time"`
	ChainBytes int64     `json:"chain_bytes"`
	// CatalogRevision and Indexes, by lane ID, identify the last entries in the point. Only its writer knows them.
	CatalogRevision uint64            `json:"catalog_revision,omitzero"`
	Indexes         map[uint64]uint64 `json:"indexes,omitempty"`
}

// A statusTracker holds the counters and the latest report.
type statusTracker struct {
	elapsed func() time.Duration

	rounds, failedRounds, bases, uploadedObjects, uploadedBytes, corruptObjects atomic.Uint64

	reports atomic.Uint64 // the last report.Number of this broker's controllers

	mu      sync.Mutex
	latest  report
	pointAt time.Duration // the reading of elapsed from which the age is measured
}

func (t *statusTracker) countUpload(bytes int64) {
	t.uploadedObjects.Add(1)
	t.uploadedBytes.Add(uint64(bytes))
}

// setTimeline forgets the report of any other timeline.
func (t *statusTracker) setTimeline(timeline bucket.Timeline) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.latest.Timeline != timeline {
		t.latest = report{Timeline: timeline}
		t.pointAt = t.elapsed()
	}
}

// accept stores a report unless it is outdated. A new controller that cannot read the bucket does not reset the age.
func (t *statusTracker) accept(r report) {
	t.mu.Lock()
	defer t.mu.Unlock()
	order := cmp.Or(cmp.Compare(r.Term, t.latest.Term), cmp.Compare(r.Number, t.latest.Number))
	if r.Timeline != t.latest.Timeline || order < 0 {
		return
	}
	if r.Point.Key == "" || r.Point.Key == t.latest.Point.Key {
		r.Point = t.latest.Point
	} else {
		t.pointAt = t.elapsed() - r.Age
	}
	t.latest = r
}

// report returns the latest report with the current age.
func (t *statusTracker) report() report {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.latest
	if !r.Timeline.IsZero() {
		r.Age = t.elapsed() - t.pointAt
	}
	return r
}
