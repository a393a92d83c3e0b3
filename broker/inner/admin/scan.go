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
	shards  []*shardScan
	forward bool // else the newest come first
	since   time.Time
	key     string // empty: any
	find    []byte // a part of the key, the headers or the payload
	limit   int

	readRecords, readBytes, sentBytes int
	page                              api.RecordPage
}

// A shardScan is a scan's progress in one shard.
type shardScan struct {
	*shard.Shard
	end      record.Offset  // of the shard when the scan began
	from, to record.Offset  // not read yet. Invariant, once open: from <= to
	exact    bool           // from was asked for, so a later start of the shard is worth telling
	found    []shard.Record // read and not yet on the page, in the order of the scan
	reached  int64          // rank of the last record read
	stride   int            // records of the next read; grows from 1, since one may have 16 MiB
}

// newScan reads the parameters shard, key, find, limit, cursor, and offset or time. It goes forward from an
// offset or a time, else back from the end, as far as the offsets in floor. A key is looked for in its own shard.
func newScan(stream *shard.Stream, r *http.Request, floor string) (*scan, error) {
	c := &scan{key: r.FormValue("key"), find: []byte(r.FormValue("find")), limit: defaultRecords}
	only := -1
	if c.key != "" {
		only = int(stream.ShardFor([]byte(c.key), true).Index())
	}
	err := errors.Join(formNumber(r, "shard", 0, len(stream.Shards)-1, &only), formTime(r, "time", &c.since),
		formNumber(r, "limit", 1, maxRecords, &c.limit))
	if err != nil {
		return nil, err
	}
	for i, shard := range stream.Shards {
		if only < 0 || i == only {
			c.shards = append(c.shards, &shardScan{Shard: shard, to: math.MaxUint64, reached: math.MinInt64, stride: 1})
		}
	}
	offset, cursor := r.FormValue("offset"), r.FormValue("cursor")
	c.forward = offset != "" || !c.since.IsZero()
	from := func(p *shardScan, o record.Offset) { p.from, p.exact = o, true }
	switch {
	case (c.forward || cursor != "") && (floor != "" || accepts(r, "text/event-stream")):
		err = errors.New("a live tail begins at the end; leave out offset, time and cursor")
	case offset != "" && !c.since.IsZero():
		err = errors.New("give an offset or a time, not both")
	case offset != "" && len(c.shards) > 1:
		err = fmt.Errorf("the stream has %d shards with offsets of their own; name the shard, too", len(c.shards))
	case floor != "":
		err = c.parseOffsets(floor, from)
	case cursor != "" && c.forward:
		err = c.parseOffsets(cursor, from)
	case cursor != "":
		err = c.parseOffsets(cursor, func(p *shardScan, o record.Offset) { p.to = o })
	case offset != "":
		c.shards[0].from, err = parseOffset(offset)
		c.shards[0].exact = true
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
func (c *scan) formatOffsets(of func(*shardScan) record.Offset) string {
	var words []string
	for _, p := range c.shards {
		words = append(words, strconv.FormatUint(uint64(of(p)), 36))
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
	before, most := c.left(), pagePayloadBytes/c.limit
	for c.page.Items = []api.Record{}; len(c.page.Items) < c.limit && c.sentBytes < maxPageBytes; {
		p := c.next(c.readRecords < maxScanRecords && c.readBytes < maxScanBytes && ctx.Err() == nil)
		if p == nil {
			break
		}
		if len(p.found) > 0 {
			c.page.Items = append(c.page.Items, recordJSON(p.Index(), &p.found[0], most))
			key, headers, payload := splitRecord(&p.found[0])
			c.sentBytes, p.found = c.sentBytes+len(key)+len(headers)+min(len(payload), most), p.found[1:]
		} else if err := c.read(p); err != nil {
			return err
		}
	}
	cursor := c.formatOffsets(c.unread)
	if c.page.Remaining = c.left(); c.page.Remaining > 0 {
		c.page.NextCursor = cursor
	}
	c.page.Scanned = before - c.page.Remaining
	return nil
}

// open narrows p to the records that its shard has.
func (c *scan) open(ctx context.Context, p *shardScan) error {
	holds, err := p.ContentsOffCore(ctx)
	if err != nil {
		return err
	}
	if !c.since.IsZero() && !p.exact {
		var found bool
		if p.from, found, err = p.OffsetForTimeOffCore(c.since.UnixMicro()); !found {
			p.from = holds.End
		}
	}
	p.end, p.to = holds.End, min(p.to, holds.End)
	c.skipTo(p, holds.Start)
	return err
}

// skipTo leaves out what lies before the start of a shard.
func (c *scan) skipTo(p *shardScan, start record.Offset) {
	if p.exact && p.from < start && !record.LostBetween(p.from, start) {
		c.page.Trimmed += uint64(start - p.from)
	}
	p.from = min(max(p.from, start), p.to)
}

func (c *scan) left() (records uint64) {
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

// next returns the shard that has the next record, or has to be read to know; nil when there is none.
func (c *scan) next(mayRead bool) (first *shardScan) {
	least := int64(math.MaxInt64)
	for _, p := range c.shards {
		rank := p.reached
		if len(p.found) > 0 {
			rank = c.rank(&p.found[0])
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
		from = p.to - min(record.Offset(p.stride), p.to-p.from)
	}
	page, next, err := p.ReadOffCore(from, p.to, p.stride, 0)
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
		p.stride = int(p.to - next)
		return nil
	default:
		p.to = from
		slices.Reverse(page)
	}
	if size < shard.MaxReadBytes/8 {
		p.stride = min(4*p.stride, shard.MaxReadRecords/len(c.shards))
	}
	p.reached = c.rank(&page[len(page)-1])
	p.found = slices.DeleteFunc(page, func(r shard.Record) bool {
		key, headers, payload := splitRecord(&r)
		return c.key != "" && string(key) != c.key ||
			!bytes.Contains(payload, c.find) && !bytes.Contains(key, c.find) && !bytes.Contains(headers, c.find)
	})
	return nil
}

// unread gives back what was found and has no room on the page, and returns where the next page goes on.
func (c *scan) unread(p *shardScan) record.Offset {
	if c.forward {
		if len(p.found) > 0 {
			p.from = p.found[0].Offset
		}
		return p.from
	}
	if len(p.found) > 0 {
		p.to = p.found[0].Offset + 1
	}
	return p.to
}
