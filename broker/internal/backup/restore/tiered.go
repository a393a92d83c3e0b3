package restore

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard/history"
	"felix/wal"
	"felix/wal/record"
)

// maxShardNotes limits the shards with missing objects that the notes name. Further shards are only counted.
const maxShardNotes = 10

// A tieredShard is a restored shard whose objects are being checked.
type tieredShard struct {
	log       wal.SnapshotShard
	directory []byte

	missing []tier.Entry  // the missing or corrupt objects, ordered by offset
	lost    record.Offset // the number of records that were lost before their upload
}

// checkTieredObjects sets b.MissingObjects and b.MissingRecords, and adds notes about them. The lanes must have been
// read. It fails if the store does not respond. It downloads the objects only if readsContent is set.
func (b *Backup) checkTieredObjects(ctx context.Context, readsContent bool) error {
	if b.store == nil {
		b.countMissingRecords(nil)
		return nil
	}
	b.excludeGaps()
	shards := b.tieredShards()
	checks, checkCtx := errgroup.WithContext(ctx)
	checks.SetLimit(parallelRequests)
	for i := 0; i < len(shards) && checkCtx.Err() == nil; i++ {
		checks.Go(func() error {
			if err := shards[i].check(checkCtx, b.store, readsContent); err != nil {
				return fmt.Errorf("check the tiered records of %s: %w", b.State.LogShardName(shards[i].log.ID), err)
			}
			return nil
		})
	}
	err := checks.Wait()
	if err := cmp.Or(context.Cause(ctx), err); err != nil {
		return err
	}

	b.countMissingRecords(shards)
	affected := slices.DeleteFunc(shards, func(s *tieredShard) bool { return len(s.missing) == 0 })
	for i, s := range affected {
		b.MissingObjects += len(s.missing)
		for _, e := range s.missing {
			b.missingKeys = append(b.missingKeys, e.Key())
		}
		if i < maxShardNotes {
			b.addNote("Tiered objects (%d) of %s are missing or corrupt between the offsets %d and %d, starting with %s. %s",
				len(s.missing), b.State.LogShardName(s.log.ID), s.missing[0].From, s.missingEnd(), s.missing[0].Key(),
				s.remedy())
		}
	}
	if len(affected) > maxShardNotes {
		b.addNote("Further shards (%d) also have missing or corrupt objects.", len(affected)-maxShardNotes)
	}
	return nil
}

// tieredShards returns the shards that refer to objects, ordered by their storage IDs.
func (b *Backup) tieredShards() (shards []*tieredShard) {
	for _, lane := range b.lanes {
		for _, log := range lane.Snapshot.Shards {
			if bounds := history.BoundsOf(log); bounds.IsTiered && bounds.Exists {
				shards = append(shards, &tieredShard{log: log, directory: lane.tierDirectories[log.ID]})
			}
		}
	}
	slices.SortFunc(shards, func(a, b *tieredShard) int { return cmp.Compare(a.log.ID, b.log.ID) })
	return shards
}

// check compares the shard's directory with the content of its objects, or else with their listings.
func (s *tieredShard) check(ctx context.Context, store objstore.Store, readsContent bool) error {
	directory, err := tier.ParseDirectory(s.directory)
	if err != nil {
		return err
	}
	find := directory.FindMissing
	if readsContent {
		find = directory.FindCorrupt
	}
	start := history.BoundsOf(s.log).Start
	s.missing, err = find(ctx, store, start)
	if err != nil {
		return err
	}
	s.lost, err = countLost(ctx, store, directory, start)
	return err
}

// missingEnd returns the end of the last missing object.
func (s *tieredShard) missingEnd() record.Offset { return s.missing[len(s.missing)-1].To }

// remedy returns the advice for the missing objects. It never gives up a record that has a local copy.
func (s *tieredShard) remedy() string {
	if s.missing[0].From >= s.log.Start {
		return "Do not trim their records, which the backup also has and which stay on the disks. " +
			"`felix bucket backup --base` makes a running cluster replace the objects."
	}
	_, index, _ := model.ParseStorageID(s.log.ID)
	return fmt.Sprintf("Recover them from the store's version history, or copy their records from an earlier restore "+
		"point, which `felix bucket status` names. If neither exists, move the readers past them. As the last resort, "+
		"delete the lost and all earlier records with "+
		"`felix stream trim STREAM --shard %d --before %d`.", index, min(s.missingEnd(), s.log.Start))
}
