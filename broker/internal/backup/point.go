package backup

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/core/compat"
	"felix/wal"
	"felix/wal/record"
)

// A Point is the manifest of a restore point. All of its objects belong to its timeline.
type Point struct {
	Timeline bucket.Timeline `json:"timeline"`
	// Sequence increases with each point of a timeline. A deposed writer may repeat a number.
	Sequence uint64 `json:"sequence"`
	// Time precedes the snapshots, so the point has every durable write that was acknowledged before it, except
	// in the lanes that are marked as older.
	Time time.Time `json:"time"`
	// EndTime follows the snapshots on the same clock, so the point has no write that began after it. Old points
	// lack it.
	EndTime        time.Time      `json:"end_time,omitzero"`
	ClusterVersion compat.Version `json:"cluster_version"`
	Catalog        string         `json:"catalog"` // the key of the snapshot
	Lanes          []Lane         `json:"lanes"`
}

// storedPoint is the content of a point's object, as JSON.
type storedPoint struct {
	Format int `json:"format"`
	Point
}

// A Lane locates the backup of one lane.
type Lane struct {
	ID    uint64 `json:"id"`
	Chain Chain  `json:"chain"`
	// Pending is an unfinished base. The sweeper keeps its objects, and a restore ignores them.
	Pending Chain `json:"pending,omitzero"`
	// Older is set if the lane could not take part in the point, which is then incomplete. Chain has an earlier state.
	Older *Origin `json:"older,omitempty"`
}

// An Origin identifies the earlier point from which an incomplete point has the state of a lane. It is zero if there is
// no such point, in which case the lane's chain is empty.
type Origin struct {
	Time    time.Time `json:"time,omitzero"`
	Catalog string    `json:"catalog,omitzero"` // the key of that point's snapshot
}

// IsIncomplete reports whether a lane lacks writes that were acknowledged before the point's time.
func (p *Point) IsIncomplete() bool {
	return slices.ContainsFunc(p.Lanes, func(lane Lane) bool { return lane.Older != nil })
}

// Catalogs returns the keys of the point's snapshot of the catalog, and of those that belong to its older lanes.
func (p *Point) Catalogs() []string {
	keys := []string{p.Catalog}
	for _, lane := range p.Lanes {
		if lane.Older != nil && lane.Older.Catalog != "" && !slices.Contains(keys, lane.Older.Catalog) {
			keys = append(keys, lane.Older.Catalog)
		}
	}
	return keys
}

// A Chain is a sequence of objects whose frames form the backup of a lane.
type Chain struct {
	StartedAt time.Time `json:"started_at"`
	BaseBytes int64     `json:"base_bytes"` // the value of Bytes when the base was complete
	Runs      []Run     `json:"runs"`
	// Lost lists the records of the last snapshot that no replica could read, and that the chain therefore lacks.
	Lost []wal.MissingRange `json:"lost,omitempty"`
	// IsMinimal is set if the chain is only a base, and has no data that its last snapshot does not list. An older
	// build drops the field, which costs one more base.
	IsMinimal bool `json:"minimal,omitzero"`
}

// maxRunObjects limits Run.Objects in a stored point. One upload per second would need two years to reach it.
const maxRunObjects = 1 << 26

// A Run is the part of a chain that one writer has uploaded.
type Run struct {
	ID      uint64 `json:"id"`      // random
	Objects int    `json:"objects"` // The objects are numbered from 0.
	Bytes   int64  `json:"bytes"`   // the stored size of these objects
}

// Bytes returns the stored size of the chain's objects.
func (c Chain) Bytes() (total int64) {
	for _, run := range c.Runs {
		total += run.Bytes
	}
	return total
}

// Keys yields the keys of the chain's objects in their order.
func (c Chain) Keys(timeline bucket.Timeline, lane uint64) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, run := range c.Runs {
			for number := range run.Objects {
				if !yield(timeline.LaneKey(lane, run.ID, uint64(number))) {
					return
				}
			}
		}
	}
}

// Keys yields the keys of the catalogs and of all chains, including the pending chains.
func (p *Point) Keys() iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, key := range p.Catalogs() {
			if !yield(key) {
				return
			}
		}
		for _, lane := range p.Lanes {
			for _, chain := range []Chain{lane.Chain, lane.Pending} {
				for key := range chain.Keys(p.Timeline, lane.ID) {
					if !yield(key) {
						return
					}
				}
			}
		}
	}
}

// HasSameObjects reports whether two points of a timeline name the same objects.
func (p *Point) HasSameObjects(other *Point) bool {
	return slices.Equal(p.Catalogs(), other.Catalogs()) && slices.EqualFunc(p.Lanes, other.Lanes, func(a, b Lane) bool {
		return a.ID == b.ID && slices.Equal(a.Chain.Runs, b.Chain.Runs) && slices.Equal(a.Pending.Runs, b.Pending.Runs)
	})
}

// Lane returns the entry of a lane. Its chains are empty if the point lacks the lane.
func (p *Point) Lane(id uint64) Lane {
	for _, lane := range p.Lanes {
		if lane.ID == id {
			return lane
		}
	}
	return Lane{ID: id}
}

// PutPoint uploads a manifest and returns its key. All objects that p names must have been stored. The value of random
// may be that of an earlier point only if both have the same objects.
func PutPoint(ctx context.Context, store objstore.Store, p *Point, random uint64) (key string, err error) {
	key, object, err := EncodePoint(p, random)
	if err != nil {
		return key, err
	}
	return key, store.Put(ctx, key, object)
}

// EncodePoint returns the key and the object that PutPoint uploads.
func EncodePoint(p *Point, random uint64) (key string, object []byte, err error) {
	key = p.Timeline.PointKey(p.Sequence, p.Time, random)
	if p.IsIncomplete() {
		key = p.Timeline.IncompletePointKey(p.Sequence, p.Time, random)
	}
	text, err := json.Marshal(storedPoint{FormatVersion, *p})
	return key, Encode(key, text), err
}

// GetPoint downloads a manifest. It has the errors of Get.
func GetPoint(ctx context.Context, store objstore.Store, key string) (*Point, error) {
	text, err := Get(ctx, store, key)
	if err != nil {
		return nil, err
	}
	return ParsePoint(key, text)
}

// ParsePoint decodes the content of a point's object. It has the errors of Decode.
func ParsePoint(key string, text []byte) (*Point, error) {
	var stored storedPoint
	err := json.Unmarshal(text, &stored)
	switch {
	case stored.Format > FormatVersion:
		return nil, fmt.Errorf("read %s: the manifest has format %d: %w", key, stored.Format, record.ErrUnknownFormat)
	case err != nil:
		return nil, fmt.Errorf("read %s: %w: %w", key, ErrCorrupt, err)
	case stored.Format != FormatVersion || !strings.HasPrefix(key, stored.Timeline.PointsPrefix()):
		return nil, fmt.Errorf("read %s: %w: it has format %d and timeline %s", key, ErrCorrupt, stored.Format, stored.Timeline)
	}
	if parsed, _ := bucket.ParseKey(key); stored.IsIncomplete() != (parsed.Kind == bucket.KindIncompletePoint) {
		return nil, fmt.Errorf("read %s: %w: its key and its lanes disagree about whether it is complete",
			key, ErrCorrupt)
	}
	if err := stored.checkLanes(); err != nil {
		return nil, fmt.Errorf("read %s: %w: %w", key, ErrCorrupt, err)
	}
	return &stored.Point, nil
}

// checkLanes rejects lanes that no writer can have produced.
func (p *Point) checkLanes() error {
	isListed := map[uint64]bool{}
	for _, lane := range p.Lanes {
		if isListed[lane.ID] {
			return fmt.Errorf("it lists lane %d twice", lane.ID)
		}
		isListed[lane.ID] = true
		for _, run := range slices.Concat(lane.Chain.Runs, lane.Pending.Runs) {
			if run.Objects < 0 || run.Objects > maxRunObjects {
				return fmt.Errorf("a run of lane %d has %d objects", lane.ID, run.Objects)
			}
		}
	}
	return nil
}

// A PointInfo describes a point as far as a listing does.
type PointInfo struct {
	Key      string
	Timeline bucket.Timeline
	Sequence uint64
	Time     time.Time // Point.Time, rounded down to microseconds
	Modified time.Time // on the store's clock

	IsIncomplete bool
}

// ListAllPoints yields the points of a timeline, oldest first, and ends after an error. It skips objects whose keys
// PutPoint cannot have produced, such as the directory markers of tools that copy buckets.
func ListAllPoints(ctx context.Context, store objstore.Store, timeline bucket.Timeline) iter.Seq2[PointInfo, error] {
	return func(yield func(PointInfo, error) bool) {
		for object, err := range store.List(ctx, timeline.PointsPrefix()) {
			if err != nil {
				yield(PointInfo{}, err)
				return
			}
			key, ok := bucket.ParseKey(object.Key)
			isIncomplete := key.Kind == bucket.KindIncompletePoint
			info := PointInfo{object.Key, timeline, key.Sequence, key.Time, object.Modified, isIncomplete}
			if ok && !yield(info, nil) {
				return
			}
		}
	}
}

// GetCatalog downloads a snapshot of the catalog. It has the errors of Get.
func GetCatalog(ctx context.Context, store objstore.Store, key string) ([]byte, error) {
	return getLastFrame(ctx, store, key, FrameCatalog)
}

// LastSnapshot downloads the last object of lane.Chain, and returns the snapshot with which it ends. The snapshot of an
// empty chain is empty. It has the errors of Get.
func LastSnapshot(ctx context.Context, store objstore.Store, timeline bucket.Timeline, lane Lane) (*wal.Snapshot, error) {
	key := ""
	for _, run := range lane.Chain.Runs {
		if run.Objects > 0 {
			key = timeline.LaneKey(lane.ID, run.ID, uint64(run.Objects-1))
		}
	}
	if key == "" {
		return new(wal.Snapshot), nil
	}
	encoded, err := getLastFrame(ctx, store, key, FrameSnapshot)
	if err != nil {
		return nil, err
	}
	snapshot, err := wal.ParseSnapshot(encoded)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w: %w", key, ErrCorrupt, err)
	}
	return snapshot, nil
}
