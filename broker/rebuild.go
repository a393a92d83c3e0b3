package broker

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"felix/broker/inner/catalog"
	"felix/broker/inner/shard"
	"felix/wal"
	"felix/wal/record"
)

// A Rebuilt says what RebuildCatalog has made, or would make.
type Rebuilt struct {
	Streams []RebuiltStream `json:"streams"` // by id
	// Nameless have shards in the lanes and nothing that says what they are called: a version wrote them that did not
	// keep it, or it is damaged. They are kept and not served.
	Nameless []RebuiltStream `json:"nameless,omitempty"`
	Journal  string          `json:"journal"`            // the catalog's file
	Replaced string          `json:"replaced,omitempty"` // where the one before is now
}

// RebuiltStream is a stream with what the lanes hold of it.
type RebuiltStream struct {
	ID      uint64 `json:"id"`
	Path    string `json:"path,omitempty"` // tenant/namespace/stream
	Cache   bool   `json:"cache,omitempty"`
	Shards  uint32 `json:"shards"` // of a nameless one those that were found
	Records uint64 `json:"records"`
}

// RebuildCatalog makes the catalog of a data directory anew from its lanes. No broker may use the directory. The catalog
// that was there is kept beside the new one. A catalog that is whole is refused. With dryRun nothing is replaced.
func RebuildCatalog(path string, dryRun bool) (*Rebuilt, error) {
	root := filepath.Join(path, "lanes")
	ids, err := laneIDs(root)
	if err != nil {
		return nil, err
	}
	if len(ids) == 0 {
		return nil, fmt.Errorf("there are no lanes in %s; give the data directory of a broker", root)
	}
	dir, err := openDataDir(path)
	if err != nil {
		return nil, err
	}
	defer dir.close()
	if _, err := os.Stat(filepath.Join(root, "catalog")); err == nil {
		return nil, fmt.Errorf("%s is of a cluster, whose other brokers have the catalog; move it elsewhere, and let this "+
			"broker join again under its name with an empty data directory", path)
	}

	var lanes []catalog.Lane
	var descriptions [][]byte
	held := map[uint64]*RebuiltStream{}
	for _, id := range ids {
		log, err := wal.Inspect(nil, laneDir(root, id))
		if err != nil {
			return nil, withoutRights(err)
		}
		texts, err := wal.ReadSnapshotSlots(nil, laneDir(root, id), shard.SlotDescription)
		if err != nil {
			return nil, withoutRights(err)
		}
		lives := record.Offset(0) // how often the lane was lost; which logs it had is not known any more
		for _, shard := range log.Shards {
			lives = max(lives, shard.Start/record.GenerationOffsets)
		}
		lanes = append(lanes, catalog.Lane{ID: id, Log: log.LogID, Lost: make([]uint64, lives)})
		descriptions = slices.AppendSeq(descriptions, maps.Values(texts))
		for _, shard := range log.Shards {
			stream, _, side := LogShard(shard.Shard)
			if held[stream] == nil {
				held[stream] = &RebuiltStream{ID: stream}
			}
			if !side {
				held[stream].Shards++
				held[stream].Records += shard.Records
			}
		}
	}

	j := &journal{path: dir.meta("catalog.journal")}
	if j.names(maps.Keys(held)) {
		return nil, fmt.Errorf("the catalog %s is whole and names every stream in the lanes; nothing was changed", j.path)
	}
	newest, err := j.readEnd()
	if err != nil {
		newest = 0 // it is made anew, too
	}
	for id := range held {
		newest = max(newest, id)
	}
	snapshot, streams, err := catalog.Rebuild(lanes, descriptions, newest)
	if err != nil {
		return nil, err
	}
	state, err := catalog.Replay([][]byte{snapshot})
	if err != nil {
		return nil, fmt.Errorf("the lanes in %s are not complete: %w", root, err)
	}
	r := &Rebuilt{Journal: j.path, Streams: []RebuiltStream{}}
	for _, s := range streams {
		c := &s.Config
		r.Streams = append(r.Streams, RebuiltStream{ID: s.ID, Path: c.Tenant + "/" + c.Namespace + "/" + c.Name,
			Cache: c.Kind == shard.KindCache, Shards: c.Shards, Records: held[s.ID].Records})
	}
	for _, id := range slices.Sorted(maps.Keys(held)) {
		if !state.Knows(id) {
			r.Nameless = append(r.Nameless, *held[id])
		}
	}
	if dryRun {
		return r, nil
	}
	if r.Replaced, err = keepOld(j.path); err != nil {
		return nil, dir.unusable(err)
	}
	// A crash between the two files leaves a journal that is ahead of its end.
	if _, err := writeJournal(j.path, state.SnapshotEntries()); err != nil {
		return nil, dir.unusable(err)
	}
	if err := writeFileSync(j.endPath(), endLine(state.Revision()), 0o600); err != nil {
		return nil, dir.unusable(err)
	}
	return r, nil
}

// names reports whether a start would take the journal and find every one of these streams in it.
func (j *journal) names(streams func(yield func(uint64) bool)) bool {
	loaded, state, err := loadJournal(j.path)
	if err != nil {
		return false
	}
	defer loaded.close()
	if len(state.Lanes()) == 0 || j.checkEnd(state.Revision()) != nil {
		return false
	}
	for id := range streams {
		if !state.Knows(id) {
			return false
		}
	}
	return true
}

// keepOld gives a file a second name that nothing has, and returns it; "" when there is no file.
func keepOld(path string) (old string, err error) {
	for n := 1; ; n++ {
		old = fmt.Sprintf("%s.old-%d", path, n)
		err := os.Link(path, old)
		if errors.Is(err, fs.ErrNotExist) {
			return "", nil
		}
		if !errors.Is(err, fs.ErrExist) {
			return old, err
		}
	}
}
