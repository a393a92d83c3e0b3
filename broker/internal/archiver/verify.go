package archiver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore"
)

// Every point depends on all earlier objects of its chains, so one lost object would make all later points useless. The
// coordinator therefore lists the objects of the newest point, and reads them back one after another.
const (
	// listingRounds is the number of backup intervals between two listings, or about two minutes by default. A listing
	// costs one request for each run and each 1,000 objects.
	listingRounds = 16
	// readsPerRound and readBytesPerRound limit the reads in one backup interval. The default rate is 1 MiB/s.
	readsPerRound     = 4
	readBytesPerRound = 8 << 20
)

// isCorruption reports whether err proves that an object is missing or corrupt, as opposed to an outage.
func isCorruption(err error) bool {
	return errors.Is(err, backup.ErrCorrupt) || errors.Is(err, objstore.ErrNotFound)
}

// rereadIfCorrupt calls read again after corruption, so that one faulty response does not cost a whole base.
func rereadIfCorrupt(read func() error) error {
	if err := read(); !isCorruption(err) {
		return err
	}
	return read()
}

// A part is a run of a point, or its catalog.
type part struct {
	prefix  string // of all keys in the part
	objects int
	bytes   int64 // 0 if unknown
	key     func(number int) string
}

// partsOf returns the parts that a restore of p needs. p may be nil or empty.
func partsOf(p *backup.Point) (parts []part) {
	if p == nil || p.Catalog == "" {
		return nil
	}
	parts = append(parts, part{prefix: p.Catalog, objects: 1, key: func(int) string { return p.Catalog }})
	for _, lane := range p.Lanes {
		for _, run := range lane.Chain.Runs {
			parts = append(parts, part{
				prefix: p.Timeline.RunPrefix(lane.ID, run.ID), objects: run.Objects, bytes: run.Bytes,
				key: func(number int) string { return p.Timeline.LaneKey(lane.ID, run.ID, uint64(number)) },
			})
		}
	}
	return parts
}

func hasPart(p *backup.Point, prefix string) bool {
	return slices.ContainsFunc(partsOf(p), func(x part) bool { return x.prefix == prefix })
}

// list checks the presence and the total size of the part's objects.
func (p part) list(ctx context.Context, store objstore.Store) error {
	found, bytes := 0, int64(0)
	for object, err := range store.List(ctx, p.prefix) {
		if err != nil {
			return err
		}
		if found < p.objects && object.Key == p.key(found) {
			found++
			bytes += object.Bytes
		}
	}
	if found < p.objects {
		return fmt.Errorf("%s: %w", p.key(found), objstore.ErrNotFound)
	}
	if p.bytes != 0 && bytes != p.bytes {
		return fmt.Errorf("an object in %s: %w: the run has %d bytes instead of %d", p.prefix, backup.ErrCorrupt, bytes, p.bytes)
	}
	return nil
}

// verifyPeriodically ignores outages, which the rounds report.
func (c *coordinator) verifyPeriodically(ctx context.Context) {
	interval := c.config.Settings.BackupInterval
	listings := time.NewTicker(listingRounds * interval)
	defer listings.Stop()
	nextRead := time.NewTimer(interval)
	defer nextRead.Stop()
	var cursor readCursor
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-c.relist:
			_ = c.listPoint(ctx)
		case <-listings.C:
			_ = c.listPoint(ctx)
		case <-nextRead.C:
			rounds := max(1.0/readsPerRound, float64(c.readNext(ctx, &cursor))/readBytesPerRound)
			nextRead.Reset(time.Duration(rounds * float64(interval)))
		}
	}
}

// listPoint lists all parts of the newest point. It returns an error only if the store has failed.
func (c *coordinator) listPoint(ctx context.Context) error {
	for _, p := range partsOf(c.newestPoint()) {
		if err := c.verify(p, func() error { return p.list(ctx, c.config.Store) }); err != nil {
			return err
		}
	}
	return nil
}

// readNext reads one object of the newest point, and returns the size of its content.
func (c *coordinator) readNext(ctx context.Context, cursor *readCursor) (bytes int) {
	p, number, ok := cursor.next(c.newestPoint())
	if ok {
		_ = c.verify(p, func() error {
			content, err := backup.Get(ctx, c.config.Store, p.key(number))
			bytes = len(content)
			return err
		})
	}
	return bytes
}

// A readCursor visits the objects in passes. A pass covers the objects that existed at its start, so it always ends.
type readCursor struct {
	parts  []part
	number int // of the next object in parts[0]
}

// next skips the parts that the newest point no longer has. ok is false if there is no point.
func (r *readCursor) next(newest *backup.Point) (p part, number int, ok bool) {
	for len(r.parts) > 0 && (r.number >= r.parts[0].objects || !hasPart(newest, r.parts[0].prefix)) {
		*r = readCursor{parts: r.parts[1:]}
	}
	if len(r.parts) == 0 {
		r.parts = partsOf(newest)
	}
	if len(r.parts) == 0 {
		return part{}, 0, false
	}
	r.number++
	return r.parts[0], r.number - 1, true
}

// verify runs a check of a part. If that finds corruption, it starts a round to replace the part, and returns nil.
func (c *coordinator) verify(p part, check func() error) error {
	err := rereadIfCorrupt(check)
	if !isCorruption(err) {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if hasPart(c.point, p.prefix) && !c.findings.has(p.prefix) { // The sweeper may have deleted an obsolete part.
		c.addFindingLocked(p.prefix, err.Error())
		c.wake.notify()
	}
	return nil
}

func (c *coordinator) addFindingLocked(prefix, description string) {
	if c.findings.has(prefix) {
		return
	}
	c.config.Log.Error("backup: an object is missing or corrupt, and the points that need it cannot be restored; "+
		"the current data is uploaded again; check the bucket's lifecycle rules and who can write to it", "err", description)
	c.findings.open[prefix] = description
	c.updateStatusLocked()
	c.archiver.status.corruptObjects.Add(1)
}

// findings holds the descriptions of missing and corrupt objects.
type findings struct {
	open       map[string]string // by the prefix of the part
	repaired   string
	repairedAt time.Duration
}

func (f *findings) has(prefix string) bool { return f.open[prefix] != "" }

// closeUnused marks the findings as repaired that do not concern the newest point.
func (f *findings) closeUnused(newest *backup.Point, now time.Duration) {
	for _, prefix := range slices.Sorted(maps.Keys(f.open)) {
		if !hasPart(newest, prefix) {
			f.repaired = f.open[prefix]
			f.repairedAt = now
			delete(f.open, prefix)
		}
	}
}

// describe returns the values of Status.Corruption and Status.RepairedCorruption.
func (f *findings) describe(now time.Duration) (open, repaired string) {
	for _, description := range f.open {
		open = max(open, description)
	}
	if now-f.repairedAt < repairedNotice {
		repaired = f.repaired
	}
	return open, repaired
}
