package catalog

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
)

// This file validates the settings of tiering.

// errTieringNotAdmitted makes Directory.Patch call admitTiering and plan the change again. A client sees it only if the
// stream is recreated meanwhile.
var errTieringNotAdmitted = errors.New("the stream was replaced while tiering was being enabled; retry")

// ErrInvalidTiering is the kind of ErrInvalid that concerns tiering. It has the same text.
var ErrInvalidTiering = fmt.Errorf("%w", ErrInvalid)

func invalidTieringError(cfg *model.StreamConfig, format string, args ...any) error {
	return fmt.Errorf("%w %s %q: %s", ErrInvalidTiering, cfg.Kind.Noun(), cfg.Name, fmt.Sprintf(format, args...))
}

// checkTiering returns an error for each problem with the tiering settings of a stream.
func checkTiering(cfg *model.StreamConfig, settings model.Settings) (errs []error) {
	reject := func(format string, args ...any) { errs = append(errs, invalidTieringError(cfg, format, args...)) }
	t, policy := settings.Tiering, settings.Compaction.Policy
	switch {
	case t != (model.Tiering{}) && (!cfg.Durable || cfg.Kind == model.KindCache):
		reject("only durable streams can be tiered; omit the settings of tiering, or create a durable stream")
	case !t.IsEnabled && (t.LocalMaxAge != 0 || t.LocalMaxBytes != 0):
		reject("local retention applies only to a tiered stream; enable tiering, or omit the local limits")
	case t.IsEnabled && settings.Compaction.IsEnabled():
		reject(`the cleanup policy is %q, but a tiered stream cannot be compacted; use the policy "delete"`, policy)
	case t.WasEnabled && settings.Compaction.IsEnabled():
		reject("the cleanup policy is %q, but a stream that was tiered cannot be compacted; create a new stream", policy)
	}
	if t.LocalMaxAge != 0 && t.LocalMaxAge < time.Second {
		reject("the local max age is %v; use at least 1s, or omit it", t.LocalMaxAge)
	}
	if t.LocalMaxBytes < 0 {
		reject("the local max size is %d bytes; use at least 1, or omit it", t.LocalMaxBytes)
	}
	return errs
}

// checkObjectStore returns an error that wraps ErrInvalid if this broker could not upload a tiered stream.
func (c *Catalog) checkObjectStore(cfg *model.StreamConfig) error {
	if c.cfg.LacksObjectStore {
		return invalidTieringError(cfg, "tiering needs an object store; start every broker with --object-store")
	}
	return nil
}

// admitTiering rejects a durable stream that has ever been compacted by key. The catalog does not record that, so the
// call blocks on the leaders of the shards.
func admitTiering(ctx context.Context, stream *shard.Stream) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	for _, s := range stream.Shards() {
		progress, err := inspect.Tiering(ctx, s)
		if err != nil {
			return fmt.Errorf("check %s for compacted records: %w", stream.ShardName(s.Index()), err)
		}
		if progress.WasCompacted {
			return invalidTieringError(&stream.Config,
				"shard %d was compacted by key, so it cannot be tiered; create a new stream", s.Index())
		}
	}
	return nil
}
