package continuous

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/core/pace"
)

// Every point depends on all earlier objects of its chains, so one lost object would make all later points useless. The
// controller therefore lists the objects of the newest point, and reads back those that are due (reads.go).
const (
	// listingRounds is the number of backup intervals between two listings, or about two minutes by default. A listing
	// costs at most one request for each run and each pageObjects objects.
	listingRounds = 16
	pageObjects   = 1000
	// readsPerRound and readBytesPerRound limit the reads in one backup interval. The default rate is 1 MiB/s.
	readsPerRound     = 4
	readBytesPerRound = 8 << 20
	// failedReadRounds is the number of backup intervals for which the reads pause after a failure of the store.
	failedReadRounds = 4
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

// A part is a run of a point, or one of its catalogs.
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
	for _, key := range p.Catalogs() {
		parts = append(parts, part{prefix: key, objects: 1, key: func(int) string { return key }})
	}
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

// check compares the presence and the total size of the part's objects with a listing, which may also have other
// objects. It returns their modification times by number.
func (p part) check(listing iter.Seq2[objstore.Object, error]) (modified []time.Time, err error) {
	var bytes int64
	for object, err := range listing {
		if err != nil {
			return nil, err
		}
		if len(modified) < p.objects && strings.HasPrefix(object.Key, p.prefix) && object.Key == p.key(len(modified)) {
			modified = append(modified, object.Modified)
			bytes += object.Bytes
		}
	}
	if len(modified) < p.objects {
		return nil, fmt.Errorf("%s: %w", p.key(len(modified)), objstore.ErrNotFound)
	}
	if p.bytes != 0 && bytes != p.bytes {
		return nil, fmt.Errorf("an object in %s: %w: the run has %d bytes instead of %d",
			p.prefix, backup.ErrCorrupt, bytes, p.bytes)
	}
	return modified, nil
}

// verifyPeriodically ignores outages, which the rounds report.
func (c *controller) verifyPeriodically(ctx context.Context) {
	interval := c.config.Settings.BackupInterval
	listings := time.NewTicker(listingRounds * interval)
	defer listings.Stop()
	nextRead := time.NewTimer(interval)
	defer nextRead.Stop()
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
		case <-c.relist:
			_ = c.listPoint(ctx)
		case <-listings.C:
			_ = c.listPoint(ctx)
		case <-nextRead.C:
			nextRead.Reset(time.Duration(c.readNext(ctx) * float64(interval)))
		}
	}
}

// listPoint lists all parts of the newest point, and queues the reads that are due. It returns an error only if the
// store has failed.
func (c *controller) listPoint(ctx context.Context) error {
	point := c.newestPoint()
	parts := partsOf(point)
	page, err := c.listSmallBackup(ctx, parts)
	if err != nil {
		return err
	}
	for _, p := range parts {
		modified, err := p.check(page)
		if err != nil {
			err = c.verify(p, func() (err error) {
				modified, err = p.check(c.config.Store.List(ctx, p.prefix))
				return err
			})
		}
		if err != nil {
			return err
		}
		c.mu.Lock()
		c.reads.observe(p, modified, c.config.Elapsed())
		c.mu.Unlock()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.reads.retain(c.point)
	return nil
}

// listSmallBackup returns the first page of the objects of all lanes, if that can replace the listings of several runs.
// Otherwise the result is empty. The cost of a small backup thus does not grow with the number of lanes.
func (c *controller) listSmallBackup(ctx context.Context, parts []part) (iter.Seq2[objstore.Object, error], error) {
	var page []objstore.Object
	objects := 0
	for _, p := range parts {
		objects += p.objects
	}
	if runs := len(parts) - 1; runs > 1 && objects < pageObjects {
		for object, err := range c.config.Store.List(ctx, c.term.timeline.LanesPrefix()) {
			if err != nil {
				return nil, err
			}
			page = append(page, object)
			if len(page) == pageObjects {
				break
			}
		}
	}
	return func(yield func(objstore.Object, error) bool) {
		for _, object := range page {
			if !yield(object, nil) {
				return
			}
		}
	}, nil
}

// readNext reads the next object that is due, if there is one. It returns the pause until the next read, in backup
// intervals.
func (c *controller) readNext(ctx context.Context) (rounds float64) {
	c.mu.Lock()
	r, ok := c.reads.pop()
	wasKnown := ok && c.findings.has(r.prefix)
	c.mu.Unlock()
	if !ok {
		return 1
	}
	var content []byte
	var readErr error
	err := c.verify(r.part, func() error {
		content, readErr = backup.Get(ctx, c.config.Store, r.key(r.number))
		return readErr
	})
	if errors.Is(readErr, backup.ErrCorrupt) && !wasKnown {
		c.putMark(ctx, r.key(r.number))
	}
	if err != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.reads.push(r)
		return failedReadRounds
	}
	return max(1.0/readsPerRound, float64(len(content))/readBytesPerRound)
}

// putMark makes a finding outlast the controller, whose successor would not read the object for up to a day.
func (c *controller) putMark(ctx context.Context, object string) {
	key, _ := bucket.ParseKey(object)
	if err := backup.PutMark(ctx, c.config.Store, key.Mark(c.term.timeline)); err != nil {
		c.config.Log.Warn("backup: could not mark an object as corrupt; after a restart, run "+
			"`felix bucket backup --base`", "object", object, "err", err)
	}
}

// ReportCorruption makes the controller replace the part of the newest point that has the corrupt object with the
// given key. It does nothing on other brokers, and does not block.
func (a *Archiver) ReportCorruption(key string, cause error) {
	c := a.controller.Load()
	if c == nil {
		return
	}
	for _, p := range partsOf(c.newestPoint()) {
		if strings.HasPrefix(key, p.prefix) {
			c.addFinding(p, cause)
		}
	}
}

// verify runs a check of a part. If that finds corruption, it starts a round to replace the part, and returns nil.
func (c *controller) verify(p part, check func() error) error {
	err := rereadIfCorrupt(check)
	if !isCorruption(err) {
		return err
	}
	c.addFinding(p, err)
	return nil
}

func (c *controller) addFinding(p part, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	// The sweeper may have deleted an obsolete part.
	if hasPart(c.protectedPointLocked(), p.prefix) && !c.findings.has(p.prefix) {
		c.addFindingLocked(p.prefix, err.Error())
		pace.Wake(c.wake)
	}
}

func (c *controller) addFindingLocked(prefix, description string) {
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
