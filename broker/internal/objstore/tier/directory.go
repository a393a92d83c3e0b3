package tier

import (
	"errors"
	"fmt"
	"slices"

	"felix/wal/record"
)

// A Directory is the root of a shard's tree. It is immutable, and the zero value is empty.
type Directory struct {
	Entries []Entry // pages and objects, in the order of their offsets
}

// ParseDirectory decodes the output of Directory.Append. The result does not refer to data. The error wraps ErrCorrupt
// or record.ErrUnknownFormat.
func ParseDirectory(data []byte) (*Directory, error) {
	entries, err := parseList(data)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(entries, func(e Entry) bool { return e.Level == LevelBlock }) {
		return nil, fmt.Errorf("%w: a directory lists a block", ErrCorrupt)
	}
	return &Directory{entries}, nil
}

// Append appends the encoding of d to dst.
func (d *Directory) Append(dst []byte) []byte { return appendList(dst, d.Entries) }

// Start returns the first offset that d lists, which may have been trimmed. It returns 0 if d is empty.
func (d *Directory) Start() record.Offset {
	if len(d.Entries) == 0 {
		return 0
	}
	return d.Entries[0].From
}

// End returns the offset after the last uploaded record, or 0 if d is empty.
func (d *Directory) End() record.Offset {
	if len(d.Entries) == 0 {
		return 0
	}
	return d.Entries[len(d.Entries)-1].To
}

// SizeFrom returns the size of the records at and after offset. Within an entry, it assumes that they are evenly spread.
func (d *Directory) SizeFrom(offset record.Offset) (size Size) {
	for _, e := range EntriesFrom(d.Entries, offset) {
		passed := e.shareBefore(offset)
		rest := func(total int64) int64 { return total - int64(passed*float64(total)) }
		size.add(Size{rest(e.Records), rest(e.StoredBytes), rest(e.DecodedBytes)})
	}
	return size
}

// EstimateAppendMicros returns the append time of an offset in Unix microseconds, or 0 from d.End on. Within an entry,
// it assumes a constant rate.
func (d *Directory) EstimateAppendMicros(offset record.Offset) int64 {
	entries := EntriesFrom(d.Entries, offset)
	if len(entries) == 0 {
		return 0
	}
	e := &entries[0]
	return e.FirstAppendMicros + int64(e.shareBefore(offset)*float64(e.LastAppendMicros-e.FirstAppendMicros))
}

// RetentionStart returns the offset after the leading entries that have expired. An entry has expired if all of its
// records were appended before cutoffMicros, or if at least keepBytes follow it. math.MinInt64 and math.MaxInt64 disable
// the respective limit. If the result is the start of a page, Prune may reveal more expired objects.
func (d *Directory) RetentionStart(cutoffMicros, keepBytes int64) record.Offset {
	followingBytes := d.SizeFrom(0).StoredBytes
	for _, e := range d.Entries {
		followingBytes -= e.StoredBytes
		if e.LastAppendMicros >= cutoffMicros && followingBytes < keepBytes {
			return e.From
		}
	}
	return d.End()
}

// Drop returns a directory without the entries that end at or before start.
func (d *Directory) Drop(start record.Offset) *Directory {
	return &Directory{EntriesFrom(d.Entries, start)}
}

// NeedsPrune reports whether Prune would change the directory.
func (d *Directory) NeedsPrune(start record.Offset) bool {
	return len(d.Entries) > 0 && (d.Entries[0].To <= start || d.Entries[0].Level >= LevelPage)
}

// Prune is like Drop, but also replaces the first page with its entries until the directory starts with an object. The
// result is valid even if load fails.
func (d *Directory) Prune(load Loader, start record.Offset) (*Directory, error) {
	d = d.Drop(start)
	for d.NeedsPrune(start) {
		children, err := load.children(d.Entries[0])
		if err != nil {
			return d, err
		}
		d = &Directory{slices.Concat(EntriesFrom(children, start), d.Entries[1:])}
	}
	return d, nil
}

// FindBlock returns the block that contains an offset. It fails if load does, or if d does not list the offset.
func (d *Directory) FindBlock(load Loader, offset record.Offset) (Entry, error) {
	if offset < d.Start() || offset >= d.End() {
		return Entry{}, fmt.Errorf("find offset %d: the tiered offsets are [%d, %d)", offset, d.Start(), d.End())
	}
	block, _, err := search(load, d.Entries, offset, func(Entry) bool { return true })
	return block, err
}

// FindTime returns the first block that has an offset from the given one on that was appended at or after micros.
// It returns false if there is no such block.
func (d *Directory) FindTime(load Loader, from record.Offset, micros int64) (block Entry, ok bool, err error) {
	return search(load, d.Entries, from, func(e Entry) bool { return e.LastAppendMicros >= micros })
}

// Probe runs one step of a search by timestamp. The candidate lies within one block. If there is none, the probe
// advances to its own end or to d.End. After an error, the probe has no candidate and can be continued.
func (d *Directory) Probe(load Loader, probe *record.TimestampProbe) error {
	_, hasCandidate, err := search(load, d.Entries, probe.From, func(e Entry) bool {
		if probe.From >= probe.End {
			return false
		}
		probe.Visit(e.To, e.MaxTimestampMillis) // the height of the tree already limits the visited entries
		return probe.From < probe.To
	})
	if !hasCandidate {
		probe.To = probe.From
	}
	return err
}

// SkipPage makes Walk omit the entries of the page for which the visitor returns it.
//
//lint:ignore ST1012 The name follows fs.SkipDir.
var SkipPage = errors.New("skip this page")

// Walk visits every page and object that has offsets at or after start, and each page before its entries. It loads only
// pages, of which it holds one per level. It returns the first error of load or visit, other than SkipPage.
func (d *Directory) Walk(load Loader, start record.Offset, visit func(Entry) error) error {
	for _, e := range EntriesFrom(d.Entries, start) {
		err := visit(e)
		if err == nil && e.Level >= LevelPage {
			err = walkPage(load, e, start, visit)
		}
		if err != nil && !errors.Is(err, SkipPage) {
			return err
		}
	}
	return nil
}

func walkPage(load Loader, page Entry, start record.Offset, visit func(Entry) error) error {
	entries, err := load.children(page)
	if err != nil {
		return err
	}
	return (&Directory{entries}).Walk(load, start, visit)
}

// search returns the first block that ends after from, and that matches together with all nodes above it.
func search(load Loader, entries []Entry, from record.Offset, matches func(Entry) bool) (Entry, bool, error) {
	for _, e := range EntriesFrom(entries, from) {
		if !matches(e) {
			continue
		}
		if e.Level == LevelBlock {
			return e, true, nil
		}
		children, err := load.children(e)
		if err != nil {
			return Entry{}, false, err
		}
		// A node has no matching block if it matches only because of offsets below from.
		if block, ok, err := search(load, children, from, matches); ok || err != nil {
			return block, ok, err
		}
	}
	return Entry{}, false, nil
}
