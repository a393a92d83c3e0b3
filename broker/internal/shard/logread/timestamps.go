package logread

import (
	"cmp"
	"errors"
	"math"

	"felix/broker/internal/base/model"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

const (
	// searchRingBytes limits the frames that a TimestampSearch borrows in one step, unless a frame is larger.
	searchRingBytes = 1 << 20
	// searchLogBytes limits one read of a candidate. It is the size of the largest frame, so a batch is loaded and
	// decompressed once.
	searchLogBytes = 16 << 20
	// indexEntryBytes is the cost of examining an entry of the index. It is about the entry's size on disk.
	indexEntryBytes = 16
)

// A TimestampMatch is the result of a TimestampSearch.
type TimestampMatch struct {
	Offset record.Offset
	Millis int64 // the record's timestamp in Unix milliseconds
}

// A TimestampSearch finds a record in [Start, End) by its timestamp, as record.Timestamps defines it. The records
// must be committed. Records that are trimmed during the search may be skipped. As in Kafka, markers and aborted
// records can match.
//
// Its methods block on turns and the disk, or on the loop. Their errors are model.ErrNotLeader and those of
// Log.ReadError and Charge. They do not wait for the object store; see AwaitTier.
type TimestampSearch struct {
	Log        Log
	Start, End record.Offset
	// Charge is called after each step with the bytes that the step has examined. An error ends the search,
	// unless the step has found the result.
	Charge func(bytes int) error
}

// First returns the first record whose timestamp is at least minMillis, or nil if there is no such record.
func (s *TimestampSearch) First(minMillis int64) (*TimestampMatch, error) {
	pass, err := s.runPass(minMillis)
	return pass.match, err
}

// Largest returns the first record with the largest timestamp, or nil if no timestamp is at least 0.
//
// A pass without a match yields a lower upper bound of all timestamps, for which the next pass searches. The
// second pass succeeds, unless that bound stems from a record outside of the range.
func (s *TimestampSearch) Largest() (*TimestampMatch, error) {
	for bound := int64(math.MaxInt64); bound >= 0; {
		pass, err := s.runPass(bound)
		if pass.match != nil || err != nil {
			return pass.match, err
		}
		bound = pass.skippedMillis
	}
	return nil, nil
}

// A searchPass is the state of a search for the first timestamp that is at least minMillis.
type searchPass struct {
	minMillis     int64
	next, end     record.Offset
	skippedMillis int64 // upper bound of the timestamps before next
	match         *TimestampMatch
}

func (s *TimestampSearch) runPass(minMillis int64) (searchPass, error) {
	p := searchPass{minMillis: minMillis, next: s.Start, end: s.End, skippedMillis: math.MinInt64}
	step := p.stepInLog
	if s.Log.WAL() == nil {
		step = p.stepInRing
	}
	for p.next < p.end {
		bytes, err := step(s.Log)
		if errors.Is(err, model.ErrTierUnavailable) {
			return p, err // only the attempt that succeeds is charged
		}
		chargeErr := s.Charge(bytes)
		if p.match != nil {
			break
		}
		if err := cmp.Or(err, chargeErr); err != nil {
			return p, err
		}
	}
	return p, nil
}

// stepInLog probes the index of a durable shard and examines the candidate. It returns the cost in bytes.
func (p *searchPass) stepInLog(log Log) (bytes int, err error) {
	release := log.Acquire(Bulk)
	defer release()
	probe := record.NewTimestampProbe(p.minMillis, p.next, p.end)
	if err := log.probeTimestamps(&probe); err != nil {
		return 0, log.ReadError(err)
	}
	bytes = p.skip(&probe)
	if probe.From == probe.To {
		return bytes, nil
	}
	c := log.open(probe.From, true)
	defer c.Close()
	c.showsTransactions = true
	err = c.Load(wal.ReadLimits{Bytes: searchLogBytes, Records: math.MaxInt32, To: probe.To})
	bytes += max(p.examine(&c), c.loadedBytes)
	p.next = c.Offset()
	if trimmed, ok := errors.AsType[*wal.TrimmedError](err); ok {
		p.next = trimmed.Start
		return bytes, nil
	}
	return bytes, err
}

// stepInRing is like stepInLog for an in-memory shard. The loop only probes the index and lends the frames.
func (p *searchPass) stepInRing(log Log) (bytes int, err error) {
	var probe record.TimestampProbe
	var frames []*fanout.Frame
	loopErr := log.Scheduler.runOnLoop(func() {
		start, end := log.Bounds()
		probe = record.NewTimestampProbe(p.minMillis, max(p.next, start), p.end)
		if probe.From >= min(p.end, end) {
			// The shard has lost the remaining records, usually with its leadership. A retry gets new bounds.
			err = cmp.Or(log.RemovalErr(), model.ErrNotLeader)
			return
		}
		log.ProbeRing(&probe)
		if probe.From < probe.To {
			frames = log.ReadFrames(nil, probe.From, int(probe.To-probe.From), searchRingBytes)
		}
	})
	defer fanout.ReleaseAll(frames)
	if err := cmp.Or(loopErr, err); err != nil {
		return 0, err
	}
	bytes = p.skip(&probe)
	c := OpenFrames(frames, probe.From, probe.To)
	return bytes + p.examine(&c), nil
}

// skip advances to the candidate of a probe, and returns the cost of the probe in bytes.
func (p *searchPass) skip(probe *record.TimestampProbe) (bytes int) {
	p.next = probe.From
	p.skippedMillis = max(p.skippedMillis, probe.SkippedMillis)
	return probe.Entries * indexEntryBytes
}

// examine advances through the cursor's batches up to the first match, and returns their size.
func (p *searchPass) examine(c *Cursor) (bytes int) {
	for b := range c.Batches {
		bytes += len(b.Records)
		usesProducerTime := b.HasAttributes && !b.IsLogAppendTime()
		for offset, payload := range b.All {
			millis := b.AppendMicros / 1000
			if usesProducerTime {
				if meta := record.MetaOf(payload); meta.HasTimestamp {
					millis = meta.TimestampMillis
				}
			}
			if millis >= p.minMillis {
				p.match = &TimestampMatch{offset, millis}
				return bytes
			}
			p.skippedMillis = max(p.skippedMillis, millis)
			p.next = offset + 1
		}
	}
	return bytes
}

// IsLogAppendTime reports whether the append time replaces the producer timestamps of the batch's records.
func (b *Batch) IsLogAppendTime() bool {
	if b.frame != nil {
		return b.frame.IsLogAppendTime()
	}
	return b.stored.Timestamps().IsLogAppendTime
}
