package httpdata

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/logread"
	"felix/fanout"
	"felix/wal/record"
)

// Limits of one scan. Once a limit is reached, the scan starts no further read and returns a cursor
// from which the client can continue.
const (
	maxScanRecords = 100_000
	maxScanBytes   = 32 << 20
	maxScanTime    = 2 * time.Second
	// freeLoadBytes is the part of each disk read that a scan is not charged for, because the log reads
	// more than the requested records even if its batches are small.
	freeLoadBytes = 64 << 10
	// maxPageBytes ends a page early if its keys and headers, which are never truncated, are large.
	maxPageBytes = 512 << 10
	// maxScanShards limits the shards that one scan merges, because its cursor has to fit in a request header.
	maxScanShards = 1024
)

// forwardCursorPrefix marks the cursor of a forward scan.
const forwardCursorPrefix = "f_"

// A recordScan collects one page of records from one or more shards of a stream, merged by append time.
// Consecutive pages contain each record exactly once and keep the order within each shard. The
// order across shards is exact unless the scan reaches one of its limits.
type recordScan struct {
	shards  []*shardScan
	forward bool // oldest record first; otherwise newest first
	// startTime is the append time at which a forward scan starts. It is zero if none was given.
	startTime  time.Time
	keyFilter  string // exact key to match; empty matches every key
	searchText []byte // substring to find in the key, the headers or the payload
	maxRecords int
	// chargeRead charges the bytes of a read to the tenant's delivery quota, and reports whether the
	// quota allows another read.
	chargeRead     func(bytes int) bool
	quotaExhausted bool
	incarnation    string // of the stream, as it appears in a cursor

	readRecords, readBytes, pageBytes int
	page                              api.RecordPage
}

// A shardScan is a scan's progress in one shard.
type shardScan struct {
	*shard.Shard
	endOffset              record.Offset  // end offset of the shard when the scan began
	unreadStart, unreadEnd record.Offset  // range of unread offsets; unreadEnd is exclusive
	clientChoseStart       bool           // if set, requested records that were already deleted are counted
	hasGaps                bool           // some offsets are known to have no readable record
	pendingMatches         []model.Record // matching records not yet in the page, in scan order
	lastSortKey            int64          // sort key of the last record read
	recordsPerRead         int            // records in the next read; starts at 1, as a record can be 16 MiB
}

// newScan creates a scan from the query parameters "shard", "key", "find", "limit", "cursor", and
// either "offset" or "time". Given an offset, a time or a forward cursor, the scan runs forward from that position.
// Otherwise it runs backward from the end of the stream, and stops at the offsets encoded in
// lastEventID, if any. A key does not select a shard, because publishers may choose any shard for it.
func newScan(stream *shard.Stream, r *web.Request, lastEventID string) (*recordScan, error) {
	c := &recordScan{keyFilter: r.FormValue("key"), searchText: []byte(r.FormValue("find")),
		maxRecords: defaultPageRecords}
	c.incarnation = strconv.FormatUint(uint64(stream.Incarnation()), 36)
	onlyShard := -1
	err := errors.Join(r.ParseInt("shard", 0, len(stream.Shards())-1, &onlyShard), r.ParseTime("time", &c.startTime),
		r.ParseInt("limit", 1, maxPageRecords, &c.maxRecords))
	if err != nil {
		return nil, err
	}
	if count := stream.ShardCount(); onlyShard < 0 && count > maxScanShards {
		return nil, fmt.Errorf("the stream has %d shards, and a scan merges at most %d; specify the shard",
			count, maxScanShards)
	}
	for i, shard := range stream.Shards() {
		if onlyShard < 0 || i == onlyShard {
			c.shards = append(c.shards, &shardScan{Shard: shard, unreadEnd: math.MaxUint64,
				lastSortKey: math.MinInt64, recordsPerRead: 1})
		}
	}
	offset := r.FormValue("offset")
	cursor, isForwardCursor := strings.CutPrefix(r.FormValue("cursor"), forwardCursorPrefix)
	c.forward = isForwardCursor || offset != "" || !c.startTime.IsZero()
	setStart := func(p *shardScan, o record.Offset) { p.unreadStart, p.clientChoseStart = o, true }
	switch {
	case (c.forward || cursor != "") && (lastEventID != "" || web.Accepts(r.Request, "text/event-stream")):
		err = errors.New("a live tail begins at the end; leave out offset, time and cursor")
	case offset != "" && !c.startTime.IsZero():
		err = errors.New("give an offset or a time, not both")
	case offset != "" && len(c.shards) > 1:
		err = fmt.Errorf("offsets are per shard and the stream has %d shards; specify the shard", len(c.shards))
	case lastEventID != "":
		err = c.parseOffsets(lastEventID, setStart)
	case isForwardCursor:
		err = c.parseOffsets(cursor, setStart)
	case cursor != "" && c.forward:
		err = errors.New("the cursor belongs to a backward scan; leave out offset and time")
	case cursor != "":
		err = c.parseOffsets(cursor, func(p *shardScan, o record.Offset) { p.unreadEnd = o })
	case offset != "":
		c.shards[0].unreadStart, err = web.ParseOffset(offset)
		c.shards[0].clientChoseStart = true
	}
	return c, err
}

// formatOffsets encodes one offset per shard and the incarnation as a cursor or event ID. It uses base 36,
// so that the offsets of maxScanShards shards fit in a request header.
func (c *recordScan) formatOffsets(offsetOf func(*shardScan) record.Offset) string {
	var words []string
	for _, p := range c.shards {
		words = append(words, strconv.FormatUint(uint64(offsetOf(p)), 36))
	}
	return strings.Join(words, ".") + "-" + c.incarnation
}

// parseOffsets decodes the result of formatOffsets and calls set for each shard.
func (c *recordScan) parseOffsets(text string, set func(*shardScan, record.Offset)) error {
	offsets, incarnation, hasIncarnation := strings.Cut(text, "-")
	words := strings.Split(offsets, ".")
	for i, word := range words {
		n, err := strconv.ParseUint(word, 36, 64)
		if err != nil || len(words) != len(c.shards) {
			return fmt.Errorf("cursor is %.40q; give the next_cursor of a page with the same parameters", text)
		}
		set(c.shards[i], record.Offset(n))
	}
	if hasIncarnation && incarnation != c.incarnation {
		return errors.New("the stream was recreated, restored or emptied by a restart; start the scan or live tail again")
	}
	return nil
}

// run performs the scan and stores the result in c.page.
func (c *recordScan) run(ctx context.Context) error {
	for _, p := range c.shards {
		if err := c.resolveRange(ctx, p); err != nil {
			return err
		}
	}
	scanCtx, cancel := context.WithTimeout(ctx, maxScanTime)
	defer cancel()
	before, err := c.countUnread(ctx)
	if err != nil {
		return err
	}
	maxPayloadBytes := pagePayloadBudgetBytes / c.maxRecords
	c.page.Items = []api.Record{}
	for len(c.page.Items) < c.maxRecords && c.pageBytes < maxPageBytes {
		mayRead := c.readRecords < maxScanRecords && c.readBytes < maxScanBytes && !c.quotaExhausted &&
			scanCtx.Err() == nil
		p := c.nextShard(mayRead)
		if p == nil {
			break
		}
		if len(p.pendingMatches) > 0 {
			c.page.Items = append(c.page.Items, recordJSON(p.Index(), &p.pendingMatches[0], maxPayloadBytes))
			key, headers, payload := SplitRecord(&p.pendingMatches[0])
			c.pageBytes += len(key) + len(headers) + min(len(payload), maxPayloadBytes)
			p.pendingMatches = p.pendingMatches[1:]
		} else if err := c.readShard(ctx, p); errors.Is(err, model.ErrTierUnavailable) && len(c.page.Items) > 0 {
			break // The next page reports the outage.
		} else if err != nil {
			return err
		}
	}
	cursor := c.formatOffsets(c.rewindUnsentMatches)
	if c.forward {
		cursor = forwardCursorPrefix + cursor
	}
	if slices.ContainsFunc(c.shards, func(p *shardScan) bool { return p.unreadStart < p.unreadEnd }) {
		c.page.NextCursor = cursor
	}
	c.page.RemainingRecords, err = c.countUnread(ctx)
	c.page.ScannedRecords = max(before-min(before, c.page.RemainingRecords), uint64(len(c.page.Items)))
	return err
}

// resolveRange resolves the scan's start time to an offset and clamps the range of p to the records that
// the shard currently stores.
func (c *recordScan) resolveRange(ctx context.Context, p *shardScan) error {
	contents, err := inspect.Contents(ctx, p.Shard)
	if err != nil {
		return err
	}
	p.hasGaps = contents.RecordCount < uint64(contents.End-contents.Start)
	if p.hasGaps {
		contents.End, err = inspect.StableEnd(ctx, p.Shard, contents.End)
		if err != nil {
			return err
		}
	}
	if !c.startTime.IsZero() && !p.clientChoseStart {
		var found bool
		p.unreadStart, found, err = inspect.OffsetForTime(ctx, p.Shard, c.startTime.UnixMicro())
		if !found {
			p.unreadStart = contents.End
		}
	}
	p.endOffset = contents.End
	p.unreadEnd = min(p.unreadEnd, contents.End)
	return cmp.Or(err, c.skipTrimmed(ctx, p, contents.Start))
}

// skipTrimmed advances the shard's scan to start, which is the oldest offset that the shard still
// stores. If the client had requested the skipped records, they are counted in the page.
func (c *recordScan) skipTrimmed(ctx context.Context, p *shardScan, start record.Offset) error {
	if p.clientChoseStart && p.unreadStart < start && !record.CrossesGeneration(p.unreadStart, start) {
		lost, err := inspect.CountLostFrom(ctx, p.Shard, []record.Offset{p.unreadStart}, start)
		if err != nil {
			return err
		}
		c.page.TrimmedRecords += lost[0]
	}
	p.unreadStart = min(max(p.unreadStart, start), p.unreadEnd)
	return nil
}

// countUnread returns the number of unread records in all shards. It is an estimate for a compacted shard.
func (c *recordScan) countUnread(ctx context.Context) (total uint64, err error) {
	for _, p := range c.shards {
		records := uint64(p.unreadEnd - p.unreadStart)
		if p.hasGaps && records > 0 {
			records, err = inspect.CountRecords(ctx, p.Shard, p.unreadStart, p.unreadEnd)
			if err != nil {
				return 0, err
			}
		}
		total += records
	}
	return total, nil
}

// sortKey returns a sort key for r that increases in scan order.
func (c *recordScan) sortKey(r *model.Record) int64 {
	if c.forward {
		return r.AppendMicros
	}
	return -r.AppendMicros
}

// nextShard returns the shard that has the next record in scan order, or the shard that must be
// read to find that record. If mayRead is false, it considers only records that have already been
// read. It returns nil if no records are left.
func (c *recordScan) nextShard(mayRead bool) (first *shardScan) {
	least := int64(math.MaxInt64)
	for _, p := range c.shards {
		rank := p.lastSortKey
		if len(p.pendingMatches) > 0 {
			rank = c.sortKey(&p.pendingMatches[0])
		} else if !mayRead || p.unreadStart == p.unreadEnd {
			continue
		}
		if rank < least {
			first, least = p, rank
		}
	}
	return first
}

// prepareRead returns the offset at which the next read of p starts. In a backward scan, it also moves p.unreadEnd
// past offsets without records.
func (c *recordScan) prepareRead(ctx context.Context, p *shardScan) (from record.Offset, err error) {
	switch {
	case c.forward:
		return p.unreadStart, nil
	case p.hasGaps || p.Stream().Tiering().IsUsed():
		from, p.unreadEnd, err = inspect.NewestRange(ctx, p.Shard, p.unreadStart, p.unreadEnd, p.recordsPerRead)
		return from, err
	}
	return p.unreadEnd - min(record.Offset(p.recordsPerRead), p.unreadEnd-p.unreadStart), nil
}

// readShard reads the next batch of records from a shard and keeps those that match the filters.
// The log can only be read forward. If a backward scan gets a batch that ends before p.unreadEnd,
// it therefore discards the batch, and the next call reads the newer records first.
func (c *recordScan) readShard(ctx context.Context, p *shardScan) error {
	from, err := c.prepareRead(ctx, p)
	if err != nil || from == p.unreadEnd {
		return err
	}
	page, next, err := inspect.Read(ctx, p.Shard, from, p.unreadEnd, p.recordsPerRead, 0)
	if trimmed, ok := errors.AsType[*fanout.CursorError](err); ok && trimmed.Available > from {
		return c.skipTrimmed(ctx, p, trimmed.Available)
	} else if err != nil {
		return err
	} else if next == from {
		return fmt.Errorf("%s: offset %d is not readable yet: %w", p.Stream().ShardName(p.Index()), from, web.ErrBusy)
	}
	if len(page) == 0 {
		c.passGap(p, from, next)
		return nil
	}
	size := 0
	for i := range page {
		size += len(page[i].Payload) + len(page[i].Key)
	}
	c.readRecords += len(page)
	// The log reads whole batches, so a few records of a large batch cost as much as the batch.
	costBytes := max(size, page[0].LoadedBytes-freeLoadBytes)
	c.readBytes += costBytes
	c.quotaExhausted = !c.chargeRead(costBytes)
	switch {
	case c.forward:
		p.unreadStart = next
	case next < p.unreadEnd:
		p.recordsPerRead = max(min(int(p.unreadEnd-next), p.recordsPerRead-len(page)), 1)
		return nil
	default:
		p.unreadEnd = from
		slices.Reverse(page)
	}
	if size < logread.MaxPageBytes/8 {
		// Ask for as many records as the last read has paid for, so that a batch is not read many times.
		growth := max(4, min(costBytes, logread.MaxPageBytes/2)/max(size, 1))
		p.recordsPerRead = min(growth*p.recordsPerRead, logread.MaxPageRecords/len(c.shards))
	}
	p.lastSortKey = c.sortKey(&page[len(page)-1])
	p.pendingMatches = slices.DeleteFunc(page, func(r model.Record) bool {
		key, headers, payload := SplitRecord(&r)
		if c.keyFilter != "" && string(key) != c.keyFilter {
			return true
		}
		text := c.searchText
		return !bytes.Contains(payload, text) && !bytes.Contains(key, text) && !bytes.Contains(headers, text)
	})
	return nil
}

// passGap continues after a read of p that has found only removed or hidden offsets in [from, next).
func (c *recordScan) passGap(p *shardScan, from, next record.Offset) {
	p.hasGaps = true
	switch {
	case c.forward:
		p.unreadStart = next
	case next < p.unreadEnd:
		p.recordsPerRead = min(int(p.unreadEnd-next), p.recordsPerRead)
	default:
		p.unreadEnd = from
		p.recordsPerRead = min(2*p.recordsPerRead, logread.MaxPageRecords/len(c.shards))
	}
}

// rewindUnsentMatches marks the matches that did not fit in the page as unread. It returns the offset at which
// the next page continues in this shard.
func (c *recordScan) rewindUnsentMatches(p *shardScan) record.Offset {
	if c.forward {
		if len(p.pendingMatches) > 0 {
			p.unreadStart = p.pendingMatches[0].Offset
		}
		return p.unreadStart
	}
	if len(p.pendingMatches) > 0 {
		p.unreadEnd = p.pendingMatches[0].Offset + 1
	}
	return p.unreadEnd
}
