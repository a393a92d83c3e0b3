package logread

import (
	"context"
	"errors"
	"time"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// This file waits for the object store. No caller may have a turn.

const (
	// MaxTierWait limits one wait for the object store. It is half of the timeout of a forwarded read, so that the
	// client learns the cause. The store's request continues, and a prompt retry can use its result.
	MaxTierWait = 5 * time.Second
	// tierRetryPause is the pause after a failed request.
	tierRetryPause = 250 * time.Millisecond
	// maxTierWaiters limits the goroutines of Log.WhenCached on one core. Further callers poll at tierRetryPause.
	maxTierWaiters = 1024
)

// AwaitTier repeats read while it fails because the cache lacks tiered records, and returns its last result. It gives up
// after MaxTierWait or when ctx ends. read must release its turns and reservations before it returns.
func AwaitTier(ctx context.Context, read func() error) error {
	err := read()
	miss, isMiss := errors.AsType[*missError](err)
	if !isMiss {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, MaxTierWait)
	defer cancel()
	for isMiss {
		ready, retry := miss.signals()
		select {
		case <-ready:
		case <-retry:
		case <-ctx.Done():
			return err
		}
		err = read()
		miss, isMiss = errors.AsType[*missError](err)
	}
	return err
}

// signals returns two channels, one of which signals the time for the next attempt. Both are nil if e is nil.
func (e *missError) signals() (ready <-chan struct{}, retry <-chan time.Time) {
	switch {
	case e == nil:
		return nil, nil
	case e.ready == nil:
		return nil, time.After(tierRetryPause)
	}
	return e.ready, nil
}

// AwaitCached blocks like AwaitTier until a read at from need not wait for the object store. The error wraps
// model.ErrTierUnavailable or model.ErrTierLost. All other errors are left to that read.
func (log Log) AwaitCached(ctx context.Context, from record.Offset) error {
	return AwaitTier(ctx, func() error {
		if from >= log.RemoteEnd() && !log.corruptCopies().contains(from) {
			return nil
		}
		_, err := log.tierBlock(peekLookup, from, 0)
		if _, isTrimmed := errors.AsType[*wal.TrimmedError](err); isTrimmed || log.RemovalErr() != nil {
			return nil
		}
		return err
	})
}

// WhenCached runs AwaitCached in the background, and passes its result to done on the shard's loop, unless the Scheduler
// closes first. Even after nil, the next read may have to wait again. WhenCached runs on that loop.
func (log Log) WhenCached(l *core.Loop, from record.Offset, done func(*core.Loop, error)) {
	s := log.Scheduler
	if s.tierWaiters == maxTierWaiters {
		l.Arm(new(core.Timer), tierRetryPause, func(l *core.Loop) { done(l, nil) })
		return
	}
	s.tierWaiters++
	s.Spawn(func() {
		err := log.AwaitCached(s.untilClosed, from)
		_ = s.cfg.Loop.PostOffCore(core.Func(func(l *core.Loop) { // fails only if the loop has stopped
			s.tierWaiters--
			done(l, err)
		}))
	})
}

// AfterMiss is like WhenCached for the record that a read has missed in the cache, which may follow hidden offsets. If the
// read has failed for another reason, done receives readErr at once.
func (log Log) AfterMiss(l *core.Loop, readErr error, done func(*core.Loop, error)) {
	if miss, ok := errors.AsType[*missError](readErr); ok {
		log.WhenCached(l, miss.from, done)
		return
	}
	done(l, readErr)
}
