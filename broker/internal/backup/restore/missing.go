package restore

import (
	"context"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/history"
	"felix/wal/record"
)

// This file counts the retained records that a backup lacks.

// countMissingRecords sets b.MissingRecords from the snapshots and from the checked shards.
func (b *Backup) countMissingRecords(checked []*tieredShard) {
	var missing record.Offset
	for _, lane := range b.lanes {
		for _, r := range lane.Lost {
			if log := backup.FindLog(lane.Snapshot, r.Shard); log != nil {
				from := max(r.From, log.Start)
				if bounds := history.BoundsOf(*log); bounds.IsTiered {
					from = max(from, bounds.End) // The check of the objects covers the uploaded records.
				}
				missing += r.To - min(from, r.To)
			}
		}
		if b.store == nil {
			missing += record.Offset(lane.countTiered())
		}
	}
	var neverUploaded record.Offset
	for _, s := range checked {
		neverUploaded += s.lost
		start := history.BoundsOf(s.log).Start
		for _, e := range s.missing {
			offsets := max(min(e.To, s.log.Start), e.From, start) - max(e.From, start)
			missing += min(offsets, record.Offset(e.Records))
		}
	}
	if neverUploaded > 0 {
		b.addNote("Tiered records (%d) were lost on the brokers before their upload, and reads of them will fail. "+
			"An earlier point may have them.", neverUploaded)
	}
	b.MissingRecords = uint64(missing + neverUploaded)
}

// excludeGaps corrects the numbers of records in the manifest of a point, whose lanes must have been read.
func (b *Backup) excludeGaps() {
	for i := range b.Manifest.Files {
		f := &b.Manifest.Files[i]
		f.Records -= min(f.Records, b.lanes[f.Name].gaps.Count(b.lanes[f.Name].Snapshot))
		f.TieredRecords = b.lanes[f.Name].countTiered()
	}
}

// countLost returns the number of offsets from start on that d lists as lost before their upload. It skips the pages
// that have a record for every offset, and those that are missing or corrupt.
func countLost(
	ctx context.Context, store objstore.Store, d *tier.Directory, start record.Offset,
) (lost record.Offset, _ error) {
	load := func(page tier.Entry) ([]tier.Entry, error) {
		entries, err := tier.StoreLoader(ctx, store)(page)
		if tier.IsPermanent(err) {
			return nil, nil
		}
		return entries, err
	}
	err := d.Walk(load, start, func(e tier.Entry) error {
		switch {
		case e.Records == int64(e.To-e.From):
			return tier.SkipPage
		case e.Level == tier.LevelObject && e.StoredBytes == 0:
			lost += e.To - max(e.From, start)
		}
		return nil
	})
	return lost, err
}
