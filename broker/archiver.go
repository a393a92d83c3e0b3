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

// newArchiver returns the broker's part of the continuous backup, or nil without an object store.
func (b *Broker) newArchiver() *continuous.Archiver {
	if b.bucket == nil {
		return nil
	}
	return continuous.New(b.archiverConfig())
}

func (b *Broker) archiverConfig() continuous.Config {
	return continuous.Config{
		Settings:    b.bucket.Settings(),
		Store:       b.bucket.Store(),
		Ownership:   b.bucket,
		Catalog:     b.catalog,
		Node:        b.membership.Node,
		Standalone:  b.store,
		Cuts:        b.cuts,
		HoldCommits: b.transactions.HoldCommits,
		ObjectBytes: int(min(b.memoryBudget/backupObjectDivisor, maxBackupObjectBytes)),
		Random:      bucket.Random,
		Now:         b.clusterNow,
		Elapsed:     b.uptime,
		Log:         b.log,
	}
}

func (b *Broker) handleArchiverQuery(ctx context.Context, r continuous.Request) (continuous.Response, error) {
	if b.archiver == nil {
		return continuous.Response{Error: "it has no object store; start every broker with the same object_store"}, nil
	}
	return b.archiver.Handle(ctx, r)
}

// drainAndBackUp drains the broker within limit, and ends with a round of the continuous backup if there is one.
func (b *Broker) drainAndBackUp(ctx context.Context, limit time.Duration) error {
	if b.archiver == nil {
		return b.drainWithin(ctx, limit)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	b.archiver.BeginDrain()
	err := b.drainWithin(ctx, limit-limit/finalBackupDivisor)
	return errors.Join(err, b.archiver.FinishDrain(ctx))
}
