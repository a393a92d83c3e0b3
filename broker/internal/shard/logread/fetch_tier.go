package logread

import (
	"context"
	"errors"
	"math"
	"time"
)

const (
	// maxRemoteParts limits the parts of a round that may read tiered records. Their blocks fill the largest response
	// twice. More blocks would leave the cache before their use, so the other parts have no records in that round.
	maxRemoteParts = 16
	// maxReadAheadParts is the number of such parts above which they read nothing ahead, for the same reason.
	maxReadAheadParts = 4
)

// measureParts counts the records that the parts must read from the log. It requests the blocks of the parts whose
// records are only in the object store. Such a part has no records until its block is cached, so that neither the
// store's latency nor its outage delays the other parts.
func (f *Fetch) measureParts() {
	f.miss, f.hasCachedPart = nil, false
	var remote []*FetchPart
	for _, p := range f.parts {
		switch {
		case p.logEnd == 0:
		case p.isRemote():
			remote = append(remote, p)
		default:
			f.countFoundBytes(p.measureLogBytes())
		}
	}
	f.remoteParts = len(remote)
	requested := 0
	for _, p := range remote {
		p.skipsReadAhead = len(remote) > maxReadAheadParts
		if requested == maxRemoteParts {
			p.logEnd = 0
			continue
		}
		f.requestBlock(p)
		if p.Err == nil {
			requested++
		}
	}
}

// isRemote reports whether the part's first record is only in the object store.
func (p *FetchPart) isRemote() bool {
	log := p.Source.Log()
	liveStart, _, _ := log.WAL().RangeOffCore(log.ID) // cheaper than RemoteEnd, and usually sufficient
	return p.From < liveStart && p.From < log.RemoteEnd() || log.corruptCopies().contains(p.From)
}

// requestBlock sets the results of a remote part.
func (f *Fetch) requestBlock(p *FetchPart) {
	_, err := p.Source.Log().tierBlock(peekLookup, p.From, 0)
	if err == nil {
		p.logBytes = max(p.MaxBytes, 1)
		p.logRecords = int(min(p.logEnd-p.From, math.MaxInt32))
		f.countFoundBytes(p.logBytes)
		f.hasCachedPart = true
		return
	}
	p.logEnd = 0
	p.Err = p.logError(err)
	if miss, ok := errors.AsType[*missError](err); ok && (f.miss == nil || f.miss.ready == nil) {
		f.miss = miss
	}
}

// RemoteParts returns the number of the last round's parts whose next record is only in the object store.
func (f *Fetch) RemoteParts() int { return f.remoteParts }

// LacksTieredRecords reports whether the last round has requested tiered records, and has found none in the cache.
func (f *Fetch) LacksTieredRecords() bool { return f.miss != nil && !f.hasCachedPart }

// AwaitTierOffCore collects the parts again while LacksTieredRecords is true, for up to maxWait. It follows
// CollectOffCore, and has the same errors.
func (f *Fetch) AwaitTierOffCore(ctx context.Context, maxWait time.Duration) error {
	timeout := time.After(maxWait)
	for mayWait := true; mayWait && f.LacksTieredRecords(); {
		f.ReleaseFrames()
		ready, retry := f.miss.signals()
		select {
		case <-ready:
		case <-retry:
		case <-timeout:
			mayWait = false
		case <-ctx.Done():
			return ctx.Err()
		}
		if err := f.CollectOffCore(ctx, 0, f.lendBytes, 0); err != nil {
			return err
		}
	}
	return nil
}
