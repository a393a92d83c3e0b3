package backup

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"time"

	"felix/broker/internal/model"
	"felix/broker/internal/objstore"
	"felix/core/compat"
	"felix/wal"
	"felix/wal/record"
)

// keyTimeLayout is the basic format of ISO 8601, which has neither colons nor hyphens.
const keyTimeLayout = "20060102T150405.000Z"

// A Point is the manifest of a restore point. All of its objects belong to its timeline.
type Point struct {
	Timeline model.Timeline `json:"timeline"`
	// Sequence increases with each point of a timeline. A deposed writer may repeat a number.
	Sequence uint64 `json:"sequence"`
	// Time precedes the snapshots, so the point has every durable write that was acknowledged before it.
	Time           time.Time      `json:"time"`
	ClusterVersion compat.Version `json:"cluster_version"`
	Catalog        string         `json:"catalog"` // a result of CatalogKey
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
}

// A Chain is a sequence of objects whose frames form the backup of a lane.
type Chain struct {
	StartedAt time.Time `json:"started_at"`
	BaseBytes int64     `json:"base_bytes"` // the value of Bytes when the base was complete
	Runs      []Run     `json:"runs"`
}

// A Run is the part of a chain that one writer has uploaded.
type Run struct {
	ID      uint64 `json:"id"`      // random
	Objects int    `json:"objects"` // The objects are numbered from 0.
	Bytes   int64  `json:"bytes"`   // the stored size of these objects
}

// ObjectKey returns the key of an object in a run.
func ObjectKey(timeline model.Timeline, lane, run uint64, number int) string {
	return fmt.Sprintf("%s%010d", RunPrefix(timeline, lane, run), number)
}

// RunPrefix returns the common prefix of the keys in a run.
func RunPrefix(timeline model.Timeline, lane, run uint64) string {
	return fmt.Sprintf("data/%s/lanes/%d/%016x/", timeline, lane, run)
}

// CatalogKey returns the key for a snapshot of the catalog.
func CatalogKey(timeline model.Timeline, random uint64) string {
	return fmt.Sprintf("data/%s/catalogs/%016x", timeline, random)
}

func pointsPrefix(timeline model.Timeline) string { return fmt.Sprintf("data/%s/points/", timeline) }

// Bytes returns the stored size of the chain's objects.
func (c Chain) Bytes() (total int64) {
	for _, run := range c.Runs {
		total += run.Bytes
	}
	return total
}

// Keys yields the keys of the chain's objects in their order.
func (c Chain) Keys(timeline model.Timeline, lane uint64) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, run := range c.Runs {
			for number := range run.Objects {
				if !yield(ObjectKey(timeline, lane, run.ID, number)) {
					return
				}
			}
		}
	}
}

// Keys yields the keys of the catalog and of all chains, including the pending chains.
func (p *Point) Keys() iter.Seq[string] {
	return func(yield func(string) bool) {
		if !yield(p.Catalog) {
			return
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

// Lane returns the entry of a lane. Its chains are empty if the point lacks the lane.
func (p *Point) Lane(id uint64) Lane {
	for _, lane := range p.Lanes {
		if lane.ID == id {
			return lane
		}
	}
	return Lane{ID: id}
}

// PutPoint uploads a manifest and returns its key. All objects that p names must have been stored.
func PutPoint(ctx context.Context, store objstore.Store, p *Point, random uint64) (key string, err error) {
	key = fmt.Sprintf("%s%016x-%s-%016x", pointsPrefix(p.Timeline), p.Sequence, p.Time.UTC().Format(keyTimeLayout), random)
	text, err := json.Marshal(storedPoint{FormatVersion, *p})
	if err == nil {
		_, err = Put(ctx, store, key, text)
	}
	return key, err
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
	case stored.Format != FormatVersion || !strings.HasPrefix(key, pointsPrefix(stored.Timeline)):
		return nil, fmt.Errorf("read %s: %w: it has format %d and timeline %s", key, ErrCorrupt, stored.Format, stored.Timeline)
	}
	return &stored.Point, nil
}

// A PointInfo describes a point as far as a listing does.
type PointInfo struct {
	Key      string
	Timeline model.Timeline
	Sequence uint64
	Time     time.Time // Point.Time, rounded down to milliseconds
	Modified time.Time // on the store's clock
}

// ListPoints yields the points of a timeline, oldest first, and ends after an error. It skips objects whose keys PutPoint
// cannot have produced, such as the directory markers of tools that copy buckets.
func ListPoints(ctx context.Context, store objstore.Store, timeline model.Timeline) iter.Seq2[PointInfo, error] {
	return func(yield func(PointInfo, error) bool) {
		for object, err := range store.List(ctx, pointsPrefix(timeline)) {
			if err != nil {
				yield(PointInfo{}, err)
				return
			}
			if info, ok := parsePointKey(timeline, object); ok && !yield(info, nil) {
				return
			}
		}
	}
}

func parsePointKey(timeline model.Timeline, object objstore.Object) (PointInfo, bool) {
	fields := strings.Split(strings.TrimPrefix(object.Key, pointsPrefix(timeline)), "-")
	if len(fields) != 3 {
		return PointInfo{}, false
	}
	sequence, sequenceErr := strconv.ParseUint(fields[0], 16, 64)
	at, timeErr := time.Parse(keyTimeLayout, fields[1])
	_, randomErr := strconv.ParseUint(fields[2], 16, 64)
	info := PointInfo{Key: object.Key, Timeline: timeline, Sequence: sequence, Time: at, Modified: object.Modified}
	return info, sequenceErr == nil && timeErr == nil && randomErr == nil
}

// PutCatalog uploads a snapshot of the catalog, and returns the size of the object.
func PutCatalog(ctx context.Context, store objstore.Store, key string, snapshot []byte) (storedBytes int64, err error) {
	return Put(ctx, store, key, AppendFrame(nil, FrameCatalog, snapshot))
}

// GetCatalog downloads a snapshot of the catalog. It has the errors of Get.
func GetCatalog(ctx context.Context, store objstore.Store, key string) ([]byte, error) {
	return getLastFrame(ctx, store, key, FrameCatalog)
}

// LastSnapshot downloads the last object of lane.Chain, and returns the snapshot with which it ends. The snapshot of an
// empty chain is empty. It has the errors of Get.
func LastSnapshot(ctx context.Context, store objstore.Store, timeline model.Timeline, lane Lane) (*wal.Snapshot, error) {
	key := ""
	for _, run := range lane.Chain.Runs {
		if run.Objects > 0 {
			key = ObjectKey(timeline, lane.ID, run.ID, run.Objects-1)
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
