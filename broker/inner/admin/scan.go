package admin

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/inner/shard"
	"felix/fanout"
	"felix/wal/record"
)

// Bounds of a scan. It starts no read beyond them, and its cursor says where to go on.
const (
	maxScanRecords = 100_000
	maxScanBytes   = 32 << 20
	maxScanTime    = 2 * time.Second
	maxPageBytes   = 512 << 10 // keys and headers are not cut, so they can end a page early
)

// A scan finds one page of records in some shards of a stream, merged by append time. Pages that follow each other have
// every record once, and those of a shard in order. The order between shards is exact until a bound is reached.
type scan struct {
	shards     []*shardScan
	forward    bool // else the newest come first
	since      time.Time
	key        string // empty: any
	searchText []byte // a part of the key, the headers or the payload
	limit      int

	readRecords, readBytes, sentBytes int
	page                              api.RecordPage
}

// A shardScan is a scan's progress in one shard.
type shardScan struct {
	*shard.Shard
	end           record.Offset  // of the shard when the scan began
	from, to      record.Offset  // not read yet. Invariant, once open: from <= to
	explicitStart bool           // from was asked for, so a later start of the shard is worth telling
	matches       []shard.Record // read and not yet on the page, in the order of the scan
	lastRank      int64          // rank of the last record read
	readSize      int            // records of the next read; grows from 1, since one may have 16 MiB
}

// newScan reads the parameters shard, key, find, limit, cursor, and offset or time. It goes forward from an
// offset or a time, else back from the end, as far as the offsets in floor. A key is looked for in its own shard.
func newScan(stream *shard.Stream, r *http.Request, lastEventID string) (*scan, error) {
	c := &scan{key: r.FormValue("key"), searchText: []byte(r.FormValue("find")), limit: defaultPageRecords}
	onlyShard := -1
	if c.key != "" {
		onlyShard = int(stream.ShardFor([]byte(c.key), true).Index())
	}
	err := errors.Join(formNumber(r, "shard", 0, len(stream.Shards)-1, &onlyShard), formTime(r, "time", &c.since),
		formNumber(r, "limit", 1, maxPageRecords, &c.limit))
	if err != nil {
		return nil, err
	}
	for i, shard := range stream.Shards {
		if onlyShard < 0 || i == onlyShard {
			c.shards = append(c.shards, &shardScan{Shard: shard, to: math.MaxUint64, lastRank: math.MinInt64, readSize: 1})
		}
	}
	offset, cursor := r.FormValue("offset"), r.FormValue("cursor")
	c.forward = offset != "" || !c.since.IsZero()
	setStart := func(p *shardScan, o record.Offset) { p.from, p.explicitStart = o, true }
	switch {
	case (c.forward || cursor != "") && (lastEventID != "" || accepts(r, "text/event-stream")):
		err = errors.New("a live tail begins at the end; leave out offset, time and cursor")
	case offset != "" && !c.since.IsZero():
		err = errors.New("give an offset or a time, not both")
	case offset != "" && len(c.shards) > 1:
		err = fmt.Errorf("the stream has %d shards with offsets of their own; name the shard, too", len(c.shards))
	case lastEventID != "":
		err = c.parseOffsets(lastEventID, setStart)
	case cursor != "" && c.forward:
		err = c.parseOffsets(cursor, setStart)
	case cursor != "":
		err = c.parseOffsets(cursor, func(p *shardScan, o record.Offset) { p.to = o })
	case offset != "":
		c.shards[0].from, err = parseOffset(offset)
		c.shards[0].explicitStart = true
	}
	return c, err
}

func parseOffset(text string) (record.Offset, error) {
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		return 0, fmt.Errorf("offset is %.40q; give a number from 0 up", text)
	}
	return record.Offset(n), nil
}

// formatOffsets writes an offset for each shard, in base 36 so that 1,024 of them fit into a request.
func (c *scan) formatOffsets(offsetOf func(*shardScan) record.Offset) string {
	var words []string
	for _, p := range c.shards {
		words = append(words, strconv.FormatUint(uint64(offsetOf(p)), 36))
	}
	return strings.Join(words, ".")
}

func (c *scan) parseOffsets(text string, set func(*shardScan, record.Offset)) error {
	words := strings.Split(text, ".")
	for i, word := range words {
		n, err := strconv.ParseUint(word, 36, 64)
		if err != nil || len(words) != len(c.shards) {
			return fmt.Errorf("cursor is %.40q; give the next_cursor of a page with the same parameters", text)
		}
		set(c.shards[i], record.Offset(n))
	}
	return nil
}

// run fills c.page.
func (c *scan) run(ctx context.Context) error {
	for _, p := range c.shards {
		if err := c.open(ctx, p); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, maxScanTime)
	defer cancel()
	before, maxPayloadBytes := c.remaining(), pagePayloadBytes/c.limit
	for c.page.Items = []api.Record{}; len(c.page.Items) < c.limit && c.sentBytes < maxPageBytes; {
		p := c.nextShard(c.readRecords < maxScanRecords && c.readBytes < maxScanBytes && ctx.Err() == nil)
		if p == nil {
			break
		}
		if len(p.matches) > 0 {
			c.page.Items = append(c.page.Items, recordJSON(p.Index(), &p.matches[0], maxPayloadBytes))
			key, headers, payload := splitRecord(&p.matches[0])
			c.sentBytes, p.matches = c.sentBytes+len(key)+len(headers)+min(len(payload), maxPayloadBytes), p.matches[1:]
		} else if err := c.read(p); err != nil {
			return err
		}
	}
	cursor := c.formatOffsets(c.rewind)
	if c.page.Remaining = c.remaining(); c.page.Remaining > 0 {
		c.page.NextCursor = cursor
	}
	c.page.Scanned = before - c.page.Remaining
	return nil
}

// open narrows p to the records that its shard has.
func (c *scan) open(ctx context.Context, p *shardScan) error {
	contents, err := p.ContentsOffCore(ctx)
	if err != nil {
		return err
	}
	if !c.since.IsZero() && !p.explicitStart {
		var found bool
		if p.from, found, err = p.OffsetForTimeOffCore(c.since.UnixMicro()); !found {
			p.from = contents.End
		}
	}
	p.end, p.to = contents.End, min(p.to, contents.End)
	c.skipTo(p, contents.Start)
	return err
}

// skipTo leaves out what lies before the start of a shard.
func (c *scan) skipTo(p *shardScan, start record.Offset) {
	if p.explicitStart && p.from < start && !record.LostBetween(p.from, start) {
		c.page.Trimmed += uint64(start - p.from)
	}
	p.from = min(max(p.from, start), p.to)
}

func (c *scan) remaining() (records uint64) {
	for _, p := range c.shards {
		records += uint64(p.to - p.from)
	}
	return records
}

// rank rises in the order of the scan.
func (c *scan) rank(r *shard.Record) int64 {
	if c.forward {
		return r.AppendMicros
	}
	return -r.AppendMicros
}

// nextShard returns the shard that has the next record, or has to be read to know; nil when there is none.
func (c *scan) nextShard(mayRead bool) (first *shardScan) {
	least := int64(math.MaxInt64)
	for _, p := range c.shards {
		rank := p.lastRank
		if len(p.matches) > 0 {
			rank = c.rank(&p.matches[0])
		} else if !mayRead || p.from == p.to {
			continue
		}
		if rank < least {
			first, least = p, rank
		}
	}
	return first
}

// read reads the next stride of a shard. A log is read forward only: going back, a read that falls short of p.to is
// of no use, and the next one begins where it has ended.
func (c *scan) read(p *shardScan) error {
	from := p.from
	if !c.forward {
		from = p.to - min(record.Offset(p.readSize), p.to-p.from)
	}
	page, next, err := p.ReadOffCore(from, p.to, p.readSize, 0)
	if trimmed, ok := errors.AsType[*fanout.CursorError](err); ok && trimmed.Available > from {
		c.skipTo(p, trimmed.Available)
		return nil
	} else if err != nil {
		return err
	} else if len(page) == 0 {
		return fmt.Errorf("%s does not show offset %d yet: %w", p.Stream().ShardName(p.Index()), from, errBusy)
	}
	size := 0
	for i := range page {
		size += len(page[i].Payload) + len(page[i].Key)
	}
	c.readRecords, c.readBytes = c.readRecords+len(page), c.readBytes+size
	switch {
	case c.forward:
		p.from = next
	case next < p.to:
		p.readSize = int(p.to - next)
		return nil
	default:
		p.to = from
		slices.Reverse(page)
	}
	if size < shard.MaxReadBytes/8 {
		p.readSize = min(4*p.readSize, shard.MaxReadRecords/len(c.shards))
	}
	p.lastRank = c.rank(&page[len(page)-1])
	p.matches = slices.DeleteFunc(page, func(r shard.Record) bool {
		key, headers, payload := splitRecord(&r)
		return c.key != "" && string(key) != c.key ||
			!bytes.Contains(payload, c.searchText) && !bytes.Contains(key, c.searchText) && !bytes.Contains(headers, c.searchText)
	})
	return nil
}

// rewind gives back what was found and has no room on the page, and returns where the next page goes on.
func (c *scan) rewind(p *shardScan) record.Offset {
	if c.forward {
		if len(p.matches) > 0 {
			p.from = p.matches[0].Offset
		}
		return p.from
	}
	if len(p.matches) > 0 {
		p.to = p.matches[0].Offset + 1
	}
	return p.to
}
