package bucket

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/objstore"
)

const (
	// claimText is the content of every claim. It is meant for people; only the key has a meaning.
	claimText = "A felix cluster uses this prefix. Deleting this object stops its backups.\n"
	// maxClaims limits a listing of claims. Each take-over adds one claim.
	maxClaims = 10_000
	// maxEmptyTimelines is the number of consecutive timelines without a claim or data at which a search ends.
	maxEmptyTimelines = 4
	// aliveIntervals is the number of backup intervals without a point after which an owner counts as stopped.
	aliveIntervals = 4
	// The owner may have a longer interval than the caller, so it must also have missed aliveGaps of its own points.
	aliveGaps = 2
	// recentPoints is the number of points from which the owner's interval is estimated.
	recentPoints = 16
)

// ErrRejected is wrapped by the error of a take-over or a release that is unsafe or impossible.
var ErrRejected = errors.New("rejected")

// Claims returns the timelines that have claimed the prefix, oldest first. The last of them owns the prefix.
// The error wraps objstore.ErrNoBucket if the bucket does not exist.
func Claims(ctx context.Context, store objstore.Store) (claims []Timeline, err error) {
	for object, err := range store.List(ctx, ClaimsPrefix) {
		if err != nil {
			return nil, err
		}
		if strings.HasPrefix(object.Key, ClaimsPrefix+".") {
			continue // file managers and NFS create hidden files
		}
		key, ok := ParseKey(object.Key)
		if !ok {
			return nil, fmt.Errorf("object %q is not a claim; remove it, or use a prefix that only felix uses", object.Key)
		}
		if len(claims) == maxClaims {
			return nil, fmt.Errorf("the prefix has more than %d claims; delete the oldest objects in %s", maxClaims, ClaimsPrefix)
		}
		claims = append(claims, key.Timeline)
	}
	return claims, nil
}

// WithUnclaimed returns claims together with the timelines that have data but have lost their claims, oldest first.
// It looks for one timeline of each number that has no claim, because a listing of all data can take hours.
func WithUnclaimed(ctx context.Context, store objstore.Store, claims []Timeline) ([]Timeline, error) {
	first, err := firstTimeline(ctx, store, DataPrefix)
	if err != nil || first.IsZero() {
		return claims, err
	}
	all := slices.Clone(claims)
	if !slices.Contains(all, first) {
		all = append(all, first)
	}
	for i := 0; i < len(all); i++ { // also visits the timelines that it appends
		for distance := range uint32(maxEmptyTimelines) {
			number := all[i].Number + 1 + distance
			if slices.ContainsFunc(all, func(t Timeline) bool { return t.Number == number }) {
				break
			}
			t, err := firstTimeline(ctx, store, fmt.Sprintf("%s%08x-", DataPrefix, number))
			if err != nil {
				return nil, err
			}
			if !t.IsZero() {
				all = append(all, t)
				break
			}
		}
	}
	slices.SortFunc(all, Timeline.Compare)
	return all, nil
}

// firstTimeline returns the timeline of the first object with the prefix, or zero if there is none.
func firstTimeline(ctx context.Context, store objstore.Store, prefix string) (Timeline, error) {
	for object, err := range store.List(ctx, prefix) {
		if err != nil {
			return Timeline{}, err
		}
		if key, ok := ParseKey(object.Key); ok {
			return key.Timeline, nil
		}
	}
	return Timeline{}, nil
}

// ownerOf returns the last of the claims, or zero.
func ownerOf(claims []Timeline) Timeline {
	if len(claims) == 0 {
		return Timeline{}
	}
	return claims[len(claims)-1]
}

func putClaim(ctx context.Context, store objstore.Store, t Timeline) error {
	return store.Put(ctx, t.ClaimKey(), []byte(claimText))
}

// Probe puts, gets, lists and deletes a small object, and returns the store's time of the put. After an error, the
// object may remain until the sweeper deletes it.
func Probe(ctx context.Context, store objstore.Store) (storeNow time.Time, err error) {
	key := Key{Kind: KindProbe, Random: Random()}.String()
	content := []byte(key)
	if err := store.Put(ctx, key, content); err != nil {
		return time.Time{}, err
	}
	want := content[1 : len(content)-1]
	got, err := store.Get(ctx, key, 1, int64(len(want)))
	if err != nil {
		return time.Time{}, err
	}
	if !bytes.Equal(got, want) {
		return time.Time{}, fmt.Errorf("get %s: got %q instead of %q; check the store and any proxy", key, got, want)
	}
	storeNow, err = lastModified(ctx, store, key)
	if err != nil {
		return time.Time{}, err
	}
	if storeNow.IsZero() {
		return time.Time{}, fmt.Errorf("list %s: the new object is missing; use a strongly consistent store", key)
	}
	return storeNow, store.Delete(ctx, key)
}

// lastModified returns the store's time of the newest object with the prefix, or zero if there is none.
func lastModified(ctx context.Context, store objstore.Store, prefix string) (last time.Time, err error) {
	for object, err := range store.List(ctx, prefix) {
		if err != nil {
			return time.Time{}, err
		}
		if object.Modified.After(last) {
			last = object.Modified
		}
	}
	return last, nil
}

// pointRhythm returns the store's time of the newest point of t, and the usual gap between its recent points. Each is zero
// if there are too few points. The gap is a median, because requested backups and outages are exceptions.
func pointRhythm(ctx context.Context, store objstore.Store, t Timeline) (last time.Time, gap time.Duration, err error) {
	var gaps []time.Duration
	for point, err := range store.List(ctx, t.PointsPrefix()) {
		if err != nil {
			return time.Time{}, 0, err
		}
		if !point.Modified.After(last) {
			continue
		}
		if !last.IsZero() {
			gaps = append(gaps, point.Modified.Sub(last))
		}
		if len(gaps) == recentPoints {
			gaps = gaps[1:]
		}
		last = point.Modified
	}
	if len(gaps) == 0 {
		return last, 0, nil
	}
	slices.Sort(gaps)
	return last, gaps[len(gaps)/2], nil
}

// TakeOverOptions configures a take-over.
type TakeOverOptions struct {
	// Force skips all checks except for the test of access.
	Force bool
	// BackupInterval is assumed for the current owner, unless its points show a longer interval. Zero means the default.
	BackupInterval time.Duration
}

// CheckTakeOver returns the error with which TakeOver would reject the cluster that has r.
func CheckTakeOver(ctx context.Context, store *objstore.Client, r Record, options TakeOverOptions) error {
	_, _, err := planTakeOver(ctx, store, r, options)
	return err
}

// TakeOver claims the prefix with a new timeline, and returns the record that must replace r in the catalog.
// The previous owner stops writing within a minute.
//
// Without Force, the owner must be the timeline from which the cluster was restored, and must have stopped. A
// prefix without an owner is accepted if the cluster refers to no objects.
func TakeOver(ctx context.Context, store *objstore.Client, r Record, options TakeOverOptions) (Record, error) {
	next, unclaimed, err := planTakeOver(ctx, store, r, options)
	if err != nil {
		return Record{}, err
	}
	// Lost claims are stored again, so that their timelines can be released. They come last, and so never own the prefix.
	for _, t := range append([]Timeline{next.Timeline}, unclaimed...) {
		if err := putClaim(ctx, store, t); err != nil {
			return Record{}, err
		}
	}
	return next, nil
}

// planTakeOver returns the next record, and the timelines that have lost their claims.
func planTakeOver(ctx context.Context, store *objstore.Client, r Record, options TakeOverOptions) (Record, []Timeline, error) {
	storeNow, err := Probe(ctx, store)
	if err != nil {
		return Record{}, nil, err
	}
	stored, err := Claims(ctx, store)
	if err != nil {
		return Record{}, nil, err
	}
	claims, err := WithUnclaimed(ctx, store, stored)
	if err != nil {
		return Record{}, nil, err
	}
	if !options.Force {
		interval := Settings{BackupInterval: options.BackupInterval}.WithDefaults().BackupInterval
		risk, err := takeOverRisk(ctx, store, r, claims, storeNow, aliveIntervals*interval)
		if err != nil {
			return Record{}, nil, err
		}
		if risk != "" {
			return Record{}, nil, fmt.Errorf("take over %s: %w: %s, or add --force", store.Location(), ErrRejected, risk)
		}
	}
	// The number also exceeds those of lost claims, because tiered shards may still refer to their timelines.
	last := max(ownerOf(claims).Number, r.Timeline.Number, r.RestoredFrom.Number)
	if last == math.MaxUint32 {
		return Record{}, nil, fmt.Errorf("take over %s: %w: no timeline can follow number %x, which is probably "+
			"forged; delete its claim, or use another prefix", store.Location(), ErrRejected, last)
	}
	next := Record{Timeline: Timeline{last + 1, Random()}, Location: store.Location().String(), RestoredFrom: r.RestoredFrom}
	if slices.Contains(claims, r.Released) {
		next.Released = r.Released // in any other prefix, the earlier timelines belong to other clusters
	}
	return next, slices.DeleteFunc(slices.Clone(claims), func(t Timeline) bool { return slices.Contains(stored, t) }), nil
}

// takeOverRisk returns the reason against a take-over with a remedy, or "" if the take-over is safe.
func takeOverRisk(
	ctx context.Context, store *objstore.Client, r Record, claims []Timeline, storeNow time.Time, minQuiet time.Duration,
) (string, error) {
	if r.isElsewhere(store.Location().String()) {
		return fmt.Sprintf("the cluster uses %s, and would lose the objects that have not been copied from there; "+
			"correct object_store", r.Location), nil
	}
	needsObjects := !r.NeedsNoObjects
	r = r.Restored()
	for _, t := range slices.Backward(claims) {
		lastWrite, gap, err := pointRhythm(ctx, store, t)
		quiet := max(minQuiet, aliveGaps*gap.Round(time.Second))
		if err == nil && lastWrite.IsZero() {
			lastWrite, err = lastModified(ctx, store, t.Prefix()) // the first base may be in progress
		}
		hasData := !lastWrite.IsZero()
		if err == nil && !hasData {
			lastWrite, err = lastModified(ctx, store, t.ClaimKey())
		}
		switch age := max(storeNow.Sub(lastWrite), 0); {
		case err != nil:
			return "", err
		case hasData && t != r.RestoredFrom:
			return fmt.Sprintf("the prefix belongs to timeline %s, from which this cluster was not restored; "+
				"restore that timeline, use another prefix", t), nil
		case age < quiet:
			return fmt.Sprintf("the cluster with timeline %s wrote to the prefix %v ago, and may still be running; "+
				"stop it and wait until it has been quiet for %v", t, age.Round(time.Second), quiet), nil
		case t == r.RestoredFrom:
			return "", nil
		}
		// An interrupted take-over has left this claim, so the previous claim decides.
	}
	if needsObjects && !r.RestoredFrom.IsZero() {
		return fmt.Sprintf("the prefix lacks timeline %s, so the records that were tiered to %s would stay unreadable; "+
			"correct object_store", r.RestoredFrom, r.Location), nil
	}
	return "", nil
}
