package monitor

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/backup/continuous"
	"felix/broker/internal/backup/sweeper"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tiercache"
	"felix/broker/internal/reclaim/tiering"
)

// BucketStatus holds the state of all components that use the object store. Without a store, only Status is set.
type BucketStatus struct {
	bucket.Status
	Settings bucket.Settings
	Backup   continuous.Status
	Uploads  tiering.Status
	Cache    tiercache.Status
	Sweeps   sweeper.Status
}

// healthReport returns the input of the health rules.
func (s BucketStatus) healthReport() health.Bucket {
	if s.State == bucket.StateDisabled {
		return health.Bucket{}
	}
	b := health.Bucket{
		State:            string(s.State),
		Location:         s.Location,
		FailingFor:       health.SecondsOf(s.Store.FailingFor),
		RequestError:     s.Store.LastError,
		BackupInterval:   health.SecondsOf(s.Backup.Interval),
		BackupCorruption: s.Backup.Corruption,
		PendingBytes:     s.Uploads.PendingBytes,
	}
	switch s.State {
	case bucket.StateUnclaimed, bucket.StateConfirming: // these states end by themselves
	case bucket.StateOwner, bucket.StateUnreachable:
		b.BackupAge = health.SecondsOf(s.Backup.Age)
		b.BackupError = cmp.Or(s.Reason, s.Backup.LastError)
		if s.Uploads.Err != nil {
			b.UploadError = s.Uploads.Err.Error()
		}
	default:
		b.NotOwned = s.Reason
		b.IsPlanned = s.State == bucket.StateRestored
	}
	if b.BackupCorruption == "" && s.Backup.RepairedCorruption != "" {
		b.BackupCorruption = s.Backup.RepairedCorruption + "; a new base has replaced it, so only earlier points are affected"
	}
	if s.Cache.Unreadable != nil {
		b.TierCorruption = s.Cache.Unreadable.Error()
		b.UnreadableObject = s.Cache.Unreadable.Key
	}
	if s.Uploads.Corruption != nil {
		b.TierCorruption = cmp.Or(b.TierCorruption,
			s.Uploads.Corruption.Key+" is missing or corrupt, so its records stay on the disks until it is replaced")
	}
	if s.Sweeps.IsActive {
		addSweep(&b, s.Sweeps)
	}
	return b
}

// addSweep adds the findings of the last sweep to b.
func addSweep(b *health.Bucket, s sweeper.Status) {
	b.SweepError = s.LastError
	b.Sweep = health.BucketSweep{
		Time: s.LastSweep.UTC(), Objects: s.Objects, Bytes: s.Bytes, InheritedBytes: s.InheritedBytes,
		Points: s.Points, OldestPoint: s.OldestPoint.UTC(),
	}
	if s.MissingObjects == 0 {
		return
	}
	text := fmt.Sprintf("the last sweep found %s missing or corrupt (%d in total)", s.FirstMissing, s.MissingObjects)
	if key, _ := bucket.ParseKey(s.FirstMissing); key.Kind == bucket.KindTier {
		b.TierCorruption = cmp.Or(b.TierCorruption, text)
	} else {
		b.BackupCorruption = cmp.Or(b.BackupCorruption, text)
	}
}

// BucketReport combines this broker's current state with the last reports of the other brokers. It does not block.
func (m *Monitor) BucketReport() api.Bucket {
	s := m.config.Bucket()
	report := s.apiReport()
	for _, broker := range m.LatestStatus().Brokers {
		b := broker.Bucket
		switch {
		case broker.Name == m.config.NodeName:
			b = s.healthReport()
		case broker.Version == "":
			b.State = "unknown"
		}
		entry := api.BucketBroker{Name: broker.Name, State: cmp.Or(b.State, api.BucketDisabled), PendingBytes: b.PendingBytes}
		for _, text := range []string{
			b.NotOwned, b.RequestError, b.BackupError, b.UploadError, b.BackupCorruption, b.TierCorruption, b.SweepError,
		} {
			if text != "" {
				entry.Errors = append(entry.Errors, text)
			}
		}
		report.Brokers = append(report.Brokers, entry)
		if !b.Sweep.Time.IsZero() {
			report.Sweep = new(api.BucketSweep(b.Sweep))
		}
	}
	slices.SortFunc(report.Brokers, func(a, b api.BucketBroker) int { return strings.Compare(a.Name, b.Name) })
	return report
}

// apiReport returns the part of the report that needs no other broker.
func (s BucketStatus) apiReport() api.Bucket {
	report := api.Bucket{
		State: string(s.State), Reason: s.Reason, Location: s.Location,
		Backup: api.BucketBackup{
			Time:            s.Backup.PointTime.UTC(),
			Age:             health.SecondsOf(s.Backup.Age),
			Interval:        health.SecondsOf(s.Backup.Interval),
			Retention:       health.SecondsOf(s.Settings.BackupRetention),
			Bytes:           s.Backup.ChainBytes,
			BasesInProgress: s.Backup.BasesInProgress,
			Error:           s.Backup.LastError,
		},
	}
	if !s.Timeline.IsZero() {
		report.Timeline = s.Timeline.String()
	}
	if !s.RestoredFrom.IsZero() {
		report.RestoredFrom = s.RestoredFrom.String()
	}
	for _, t := range s.Inherited {
		report.InheritedTimelines = append(report.InheritedTimelines, t.String())
	}
	if s.State == bucket.StateOwner {
		report.DeletionTime = health.SecondsOf(sweeper.DeletionTime(s.Settings))
	}
	return report
}

// emitMetrics emits nothing if the cluster has no object store.
func (s BucketStatus) emitMetrics(emit emitFunc) {
	if s.State == bucket.StateDisabled {
		return
	}
	emit("felix_bucket_writable", boolToFloat(s.State == bucket.StateOwner))
	emitOperation := func(name string, op objstore.OpStats) {
		label := `{operation="` + name + `"}`
		emit("felix_bucket_requests_total"+label, float64(op.Requests))
		emit("felix_bucket_request_failures_total"+label, float64(op.Failures))
		emit("felix_bucket_request_seconds_total"+label, op.Time.Seconds())
		emit("felix_bucket_requests_in_flight"+label, float64(op.InFlight))
	}
	emitOperation("put", s.Store.Put)
	emitOperation("get", s.Store.Get)
	emitOperation("list", s.Store.List)
	emitOperation("delete", s.Store.Delete)

	age := s.Backup.Age.Seconds()
	if !s.Backup.IsActive { // a broker that takes no backups must not look up to date
		age = math.Inf(1)
	}
	emit("felix_backup_age_seconds", age)
	emit("felix_backup_bases_total", float64(s.Backup.Bases))
	emit("felix_backup_corrupt_objects_total", float64(s.Backup.CorruptObjects))
	emit("felix_backup_failures_total", float64(s.Backup.FailedRounds))
	emit("felix_backup_restore_bytes", float64(s.Backup.ChainBytes))
	emit("felix_backup_rounds_total", float64(s.Backup.Rounds))
	emit("felix_backup_uploaded_bytes_total", float64(s.Backup.UploadedBytes))
	emit("felix_backup_uploaded_objects_total", float64(s.Backup.UploadedObjects))

	emit("felix_tier_cache_bytes", float64(s.Cache.UsedBytes))
	emit("felix_tier_cache_limit_bytes", float64(s.Cache.LimitBytes))
	emit("felix_tier_dropped_bytes_total", float64(s.Uploads.DroppedBytes))
	emit("felix_tier_fetched_bytes_total", float64(s.Cache.FetchedBytes))
	emit("felix_tier_pending_bytes", float64(s.Uploads.PendingBytes))
	emit("felix_tier_queued_reads", float64(s.Cache.Queued))
	emit("felix_tier_unreadable_total", float64(s.Cache.UnreadableReads))
	emit("felix_tier_upload_failures_total", float64(s.Uploads.Failures))
	emit("felix_tier_uploaded_bytes_total", float64(s.Uploads.UploadedBytes))
	emit("felix_tier_uploaded_objects_total", float64(s.Uploads.UploadedObjects))

	emit("felix_bucket_deleted_bytes_total", float64(s.Sweeps.DeletedBytes))
	emit("felix_bucket_sweep_failures_total", float64(s.Sweeps.FailedSweeps))
	emit("felix_bucket_sweeps_total", float64(s.Sweeps.Sweeps))
	if s.Sweeps.IsActive && !s.Sweeps.LastSweep.IsZero() {
		emit("felix_bucket_bytes", float64(s.Sweeps.Bytes))
		emit("felix_bucket_missing_objects", float64(s.Sweeps.MissingObjects))
		emit("felix_bucket_objects", float64(s.Sweeps.Objects))
	}
}
