package restore

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/core/compat"
	"felix/wal"
	"felix/wal/record"
)

// parallelRequests limits the requests in flight. At 50 ms each, the 10,800 small objects that a lane uploads in a day take 34 s.
const parallelRequests = 16

// ErrNoPoint is wrapped by the error for a time that precedes all points.
var ErrNoPoint = errors.New("before the oldest restore point")

// ListPoints is like ListAllPoints, but omits the incomplete points.
func ListPoints(ctx context.Context, store objstore.Store) (points []backup.PointInfo, owner bucket.Timeline, err error) {
	points, owner, err = ListAllPoints(ctx, store)
	return completePoints(points), owner, err
}

func completePoints(points []backup.PointInfo) []backup.PointInfo {
	return slices.DeleteFunc(slices.Clone(points), func(p backup.PointInfo) bool { return p.IsIncomplete })
}

// ListAllPoints returns the points of all timelines in the order in which they were written, and the timeline that owns
// the prefix.
func ListAllPoints(
	ctx context.Context, store objstore.Store,
) (points []backup.PointInfo, owner bucket.Timeline, err error) {
	timelines, err := listTimelines(ctx, store)
	if err != nil {
		return nil, owner, err
	}
	for _, timeline := range timelines {
		owner = timeline
		for info, err := range backup.ListAllPoints(ctx, retryingStore{store}, timeline) {
			if err != nil {
				return nil, owner, err
			}
			points = append(points, info)
		}
	}
	return points, owner, nil
}

// listTimelines returns all timelines in their order. The last one owns the prefix.
func listTimelines(ctx context.Context, store objstore.Store) ([]bucket.Timeline, error) {
	var timelines []bucket.Timeline
	err := RetryPastProxy(ctx, func() (err error) {
		timelines, err = bucket.Claims(ctx, store)
		return err
	})
	if err != nil {
		return nil, err
	}
	return bucket.WithUnclaimed(ctx, retryingStore{store}, timelines)
}

// selectPoint returns the point with the latest time that is not after at. If at is zero, it returns the last point, whatever
// the clock of its writer showed.
func selectPoint(points []backup.PointInfo, at time.Time) (selected backup.PointInfo, err error) {
	if len(points) == 0 {
		return selected, errors.New("the prefix has no restore point; use the URL in the brokers' setting object_store")
	}
	if at.IsZero() {
		return points[len(points)-1], nil
	}
	for _, p := range points {
		if !p.Time.After(at) && !p.Time.Before(selected.Time) {
			selected = p
		}
	}
	if selected.Key == "" {
		return selected, fmt.Errorf("%s is %w, %s; select a time that --list shows",
			formatTime(at), ErrNoPoint, formatTime(points[0].Time))
	}
	return selected, nil
}

// skipLaterWrites returns info, which selectPoint has chosen for at, and its manifest. If that point was still being
// taken at that time, it returns the latest point that was not. The exact time of a point always selects it.
func (b *Backup) skipLaterWrites(
	ctx context.Context, points []backup.PointInfo, info backup.PointInfo, at time.Time,
) (backup.PointInfo, *backup.Point, error) {
	for {
		b.name = formatTime(info.Time)
		point, err := backup.GetPoint(ctx, b.store, info.Key)
		if err != nil || at.IsZero() || at.Truncate(time.Microsecond).Equal(info.Time) {
			return info, point, b.addRemedy(err)
		}
		if point.EndTime.IsZero() {
			b.addNote("The point is from an earlier release, and may have writes from shortly after %s.", b.name)
		}
		if !point.EndTime.After(at) {
			return info, point, nil
		}
		info, err = selectPoint(points, info.Time.Add(-time.Nanosecond))
		if err != nil {
			return info, nil, fmt.Errorf("the oldest restore point, %s, may have writes from after %s; "+
				"select a time that --list shows", b.name, formatTime(at))
		}
	}
}

func formatTime(t time.Time) string { return t.UTC().Format(time.RFC3339Nano) }

// OpenPoint opens the complete point whose time is at, or else the latest one that has no write from after at. If at is
// zero, it opens the newest complete point. It downloads the catalog and the last object of each lane, and fails unless
// supported includes the point's cluster version.
func OpenPoint(ctx context.Context, store objstore.Store, at time.Time, supported compat.Range) (*Backup, error) {
	return openPoint(ctx, store, at, supported, false)
}

// OpenAnyPoint is like OpenPoint, but also selects an incomplete point.
func OpenAnyPoint(ctx context.Context, store objstore.Store, at time.Time, supported compat.Range) (*Backup, error) {
	return openPoint(ctx, store, at, supported, true)
}

func openPoint(
	ctx context.Context, store objstore.Store, at time.Time, supported compat.Range, allowsIncomplete bool,
) (*Backup, error) {
	all, owner, err := ListAllPoints(ctx, store)
	if err != nil {
		return nil, err
	}
	latest, err := selectPoint(all, at)
	if err != nil {
		return nil, err
	}
	points, info := all, latest
	if !allowsIncomplete {
		points = completePoints(all)
		info, err = selectPoint(points, at)
	}
	if err != nil {
		return nil, fmt.Errorf("no complete restore point precedes the incomplete point %s; "+
			"add --incomplete to select that point", formatTime(latest.Time))
	}
	skipsIncomplete := latest.Key != info.Key
	b := &Backup{supported: supported, store: retryingStore{store}, lanes: map[string]*Lane{}}
	info, point, err := b.skipLaterWrites(ctx, points, info, at)
	if err != nil {
		return nil, err
	}
	b.Manifest = backup.Manifest{Format: backup.FormatVersion, CreatedAt: info.Time}
	if skipsIncomplete {
		b.addNote("The newer point %s is incomplete: it has later writes of only some lanes. "+
			"--list names the older lanes and streams, and --incomplete selects that point.", formatTime(latest.Time))
	}
	if info.Timeline != owner {
		b.addNote("The point belongs to the earlier timeline %s. It has no writes of the cluster that took over as timeline %s.",
			info.Timeline, owner)
	}
	if newest := points[len(points)-1]; newest.Key != info.Key {
		b.IsSuperseded = true
		b.addNote("The newest restore point is %s.", formatTime(newest.Time))
	}
	return b, b.addRemedy(b.loadPoint(ctx, info.Key, point))
}

func (b *Backup) loadPoint(ctx context.Context, key string, point *backup.Point) (err error) {
	if err := b.checkVersion(point.ClusterVersion); err != nil {
		return err
	}
	b.pointKey = key
	b.IsIncomplete = point.IsIncomplete()
	b.catalog, err = backup.GetCatalog(ctx, b.store, point.Catalog)
	if err != nil {
		return err
	}
	for _, lane := range point.Lanes {
		if len(lane.Chain.Runs) == 0 {
			continue
		}
		snapshot, err := backup.LastSnapshot(ctx, b.store, point.Timeline, lane)
		if err != nil {
			return err
		}
		objects := func(ctx context.Context, first int, handle backup.FrameHandler, endPart func() error) error {
			return b.readObjects(ctx, skipKeys(lane.Chain.Keys(point.Timeline, lane.ID), first), handle, endPart)
		}
		b.lanes[datadir.LaneName(lane.ID)] = &Lane{Snapshot: snapshot, Lost: lane.Chain.Lost, objects: objects}
	}
	if err := b.loadCatalog(); err != nil {
		return err
	}
	if b.IsIncomplete {
		if err := b.applyOlderLanes(ctx, point); err != nil {
			return err
		}
	}
	for _, lane := range point.Lanes {
		f := backup.File{Name: datadir.LaneName(lane.ID), Bytes: lane.Chain.Bytes()}
		if restored := b.lanes[f.Name]; restored != nil {
			backup.SetCounts(&f, restored.Snapshot)
			b.noteLostRecords(&f, restored)
			b.Manifest.Files = append(b.Manifest.Files, f)
		}
	}
	return nil
}

// skipKeys yields all keys except the first count.
func skipKeys(keys iter.Seq[string], count int) iter.Seq[string] {
	return func(yield func(string) bool) {
		index := 0
		for key := range keys {
			if index >= count && !yield(key) {
				return
			}
			index++
		}
	}
}

func (b *Backup) readObjects(
	ctx context.Context, keys iter.Seq[string], handle backup.FrameHandler, endObject func() error,
) error {
	err := backup.GetAll(ctx, b.store, keys, parallelRequests, func(key string, frames []byte) error {
		if err := backup.ForEachFrameIn(frames, handle); err != nil {
			return fmt.Errorf("restore %s: %w", key, err)
		}
		return endObject()
	})
	return b.addRemedy(err)
}

// addRemedy adds the next step to an error that a repeated restore would not resolve.
func (b *Backup) addRemedy(err error) error {
	switch {
	case errors.Is(err, objstore.ErrNotFound), errors.Is(err, backup.ErrCorrupt):
		return fmt.Errorf("restore point %s: %w; recover that object, or select another point with --list and --at", b.name, err)
	case errors.Is(err, record.ErrUnknownFormat):
		return fmt.Errorf("restore point %s: %w; install a newer release of felix", b.name, err)
	}
	return err
}

// noteLostRecords reports the lost records of a lane, and removes them from the count in f.
func (b *Backup) noteLostRecords(f *backup.File, l *Lane) {
	ranges := 0
	for _, r := range l.Lost {
		if slices.ContainsFunc(l.Snapshot.Shards, func(s wal.SnapshotShard) bool { return s.ID == r.Shard }) {
			f.Records -= min(f.Records, uint64(r.To-r.From))
			ranges++
		}
	}
	if ranges > 0 {
		b.addNote("Ranges of offsets (%d) in %s were corrupt or lost on the brokers before this point, and reads of them will fail. "+
			"An earlier point may have their records.", ranges, f.Name)
	}
}
