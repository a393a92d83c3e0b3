package broker

import (
	"context"
	"errors"
	"time"

	"felix/broker/internal/backup/continuous"
	"felix/broker/internal/objstore/bucket"
)

const (
	// backupObjectDivisor makes the four objects in flight take at most an eighth of the memory budget.
	backupObjectDivisor  = 32
	maxBackupObjectBytes = 32 << 20
	// finalBackupDivisor reserves a quarter of Config.DrainTimeout for the final backup, even if clients do not leave.
	finalBackupDivisor = 4
)

// archiverConfig configures the broker's part of the continuous backup. The broker must have an object store.
func (b *Broker) archiverConfig() continuous.Config {
	return continuous.Config{
		Settings:    b.objects.bucket.Settings(),
		Store:       b.objects.bucket.Store(),
		Ownership:   b.objects.bucket,
		Catalog:     b.catalog,
		Node:        b.node,
		Cuts:        b.cuts,
		ObjectBytes: int(min(b.memoryBudget/backupObjectDivisor, maxBackupObjectBytes)),
		Random:      bucket.Random,
		Now:         b.clusterNow,
		Elapsed:     b.uptime,
		Log:         b.log,
	}
}

// drainAndBackUp calls drain with a part of limit, and ends with a round of the continuous backup. Without an object
// store, drain gets the whole limit.
func (o *objectStorage) drainAndBackUp(
	ctx context.Context, limit time.Duration, drain func(context.Context, time.Duration) error,
) error {
	if o.archiver == nil {
		return drain(ctx, limit)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	o.archiver.BeginDrain()
	err := drain(ctx, limit-limit/finalBackupDivisor)
	return errors.Join(err, o.archiver.FinishDrain(ctx))
}
