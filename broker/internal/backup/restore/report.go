package restore

import (
	"context"
	"errors"
	"fmt"

	"felix/broker/internal/backup"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
)

// This file passes the findings of a verification to the cluster that owns the prefix; see "Corruption" in package
// sweeper.

// ReportMissingObjects stores marks for the tiered objects that Verify has found missing or corrupt. It adds a note
// about the outcome, because the caller may have only read access.
func (b *Backup) ReportMissingObjects(ctx context.Context) {
	if len(b.missingKeys) == 0 {
		return
	}
	if _, err := putMarks(ctx, b.store, b.missingKeys); err != nil {
		b.addNote("The corruption could not be reported to the cluster (%v), so the restore points with the last copy "+
			"of these records can expire. Repeat this command with write access to the bucket.", err)
		return
	}
	b.addNote("The corruption was reported in the bucket. A running cluster replaces the objects whose records " +
		"are on its disks, and keeps the restore points that have the other records.")
}

// ReportCorruptBackup stores a mark if err, which may be nil, names a corrupt object of a chain or a catalog that the
// owner of the prefix may still use. It returns err with the outcome. The owner finds missing objects by itself.
func ReportCorruptBackup(ctx context.Context, store objstore.Store, err error) error {
	read, isRead := errors.AsType[*backup.ReadError](err)
	if !isRead || !errors.Is(read, backup.ErrCorrupt) {
		return err
	}
	count, markErr := putMarks(ctx, store, []string{read.Key})
	switch {
	case markErr != nil:
		return fmt.Errorf("%w; the corruption could not be reported to the cluster (%v), so run "+
			"`felix bucket backup --base` there", err, markErr)
	case count > 0:
		return fmt.Errorf("%w; the corruption was reported in the bucket, so a running cluster uploads its data again",
			err)
	}
	return err
}

// putMarks marks those of the given objects on which the owner of the prefix can depend, and returns their number. It
// stops at the first error.
func putMarks(ctx context.Context, store objstore.Store, objects []string) (count int, _ error) {
	timelines, err := listTimelines(ctx, store)
	if err != nil {
		return 0, err
	}
	if len(timelines) == 0 {
		return 0, errors.New("the prefix has no owner")
	}
	for _, object := range objects {
		key, _ := bucket.ParseKey(object)
		mark := key.Mark(timelines[len(timelines)-1])
		if mark.Kind == 0 {
			continue
		}
		if err := backup.PutMark(ctx, store, mark); err != nil {
			return count, err
		}
		count++
	}
	return count, nil
}
