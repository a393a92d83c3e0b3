package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// Sentinel errors for use with errors.Is. The catalog wraps them with the object's name and, where
// possible, a remedy.
var (
	ErrNotFound = rbac.ErrNotFound
	ErrInvalid  = rbac.ErrInvalid
)

// A ConflictError reports an attempt to create an object that already exists with a different
// configuration.
type ConflictError struct {
	Object              string // such as `stream "t1/default/updates"`
	Field               string // the first field that differs
	Existing, Requested string // the existing and the requested value
}

func (e *ConflictError) Error() string {
	return fmt.Sprintf("%s exists with %s %s, not %s: use it as it is, or delete it first", e.Object, e.Field, e.Existing,
		e.Requested)
}

// A LimitError reports that a command would exceed a limit or a quota.
type LimitError = rbac.LimitError

// checkName returns an error that wraps ErrInvalid if name is not a valid name. noun is the type of
// object, for the error message.
func checkName(noun, name string) error {
	if err := record.CheckName(noun, name); err != nil {
		return fmt.Errorf("%w %w", ErrInvalid, err)
	}
	return nil
}

func checkNames(kind model.Kind, tenant, namespace, name string) error {
	return errors.Join(checkName("tenant", tenant), checkName("namespace", namespace), checkName(kind.Noun(), name))
}

// normalizeStreamConfig fills in the defaults of cfg and validates it. The returned error lists
// every problem and wraps ErrInvalid.
func (c *Catalog) normalizeStreamConfig(cfg *model.StreamConfig) error {
	cfg.Shards = cmp.Or(cfg.Shards, 1)
	cfg.ReplicationFactor = cmp.Or(cfg.ReplicationFactor, 1)
	if cfg.OnSlow == 0 && !cfg.HasOnSlow {
		cfg.OnSlow = c.cfg.InMemoryOverflowPolicy
		if cfg.Durable {
			cfg.OnSlow = fanout.CatchUp
		}
	}
	if cfg.Durable && cfg.FsyncMode == 0 && !cfg.HasFsyncMode {
		cfg.FsyncMode = c.cfg.DefaultFsync
	}
	cfg.HasOnSlow, cfg.HasFsyncMode = true, true
	errs := []error{checkNames(cfg.Kind, cfg.Tenant, cfg.Namespace, cfg.Name)}
	reject := func(format string, args ...any) { errs = append(errs, invalidConfigError(cfg, format, args...)) }
	if cfg.Shards > model.MaxShards {
		reject("shards is %d; use 1 to %d", cfg.Shards, model.MaxShards)
	}
	if cfg.Routing > record.RoutingJumpHash {
		reject("routing is %d; use modulo or jump_hash", uint8(cfg.Routing))
	}
	if cfg.Kind > model.KindCache {
		reject("kind is %d; use Stream, Queue or Cache", uint8(cfg.Kind))
	}
	if cfg.Kind == model.KindCache && cfg.Routing != record.RoutingModulo {
		reject("routing is %v; omit it: the protocol defines how cache keys map to shards", cfg.Routing)
	}
	if _, ok := model.ParseConsistency(cfg.Consistency.String()); !ok {
		reject("consistency is %d; use Leader or Quorum", uint8(cfg.Consistency))
	}
	if _, ok := model.ParseDelivery(cfg.Delivery.String()); !ok {
		reject("delivery is %d; use AtLeastOnce or AtMostOnce", uint8(cfg.Delivery))
	}
	if cfg.Durable && !c.Lanes.hasWAL() {
		reject("durable is true, but this broker has no write-ahead log; " +
			"set durable to false to keep the records in memory")
	}
	if cfg.Tiering.IsEnabled {
		errs = append(errs, c.checkObjectStore(cfg))
	}
	errs = append(errs, checkTextField("region", cfg.Region, maxRegionBytes))
	errs = append(errs, checkSettings(cfg, cfg.Settings()))
	return errors.Join(errs...)
}

// invalidConfigError returns an error that wraps ErrInvalid and names the stream or cache.
func invalidConfigError(cfg *model.StreamConfig, format string, args ...any) error {
	return fmt.Errorf("%w %s %q: %s", ErrInvalid, cfg.Kind.Noun(), cfg.Name, fmt.Sprintf(format, args...))
}

// maxRetentionGroups limits the number of consumer groups in a retention rule, because each group's
// progress is checked once per second.
const maxRetentionGroups = 16

// checkSettings validates the settings that a Patch can change. The returned error lists every
// problem and wraps ErrInvalid.
func checkSettings(cfg *model.StreamConfig, settings model.Settings) error {
	onSlow := settings.OnSlow
	r := settings.Retention
	durable := cfg.Durable
	errs := []error{
		checkDisplayName(settings.DisplayName),
		checkTextField("topic configuration", string(settings.TopicConfig), model.MaxTopicConfigBytes),
	}
	reject := func(format string, args ...any) { errs = append(errs, invalidConfigError(cfg, format, args...)) }
	switch {
	case onSlow == fanout.CatchUp && !durable:
		reject("on_slow is catch_up, which requires a durable stream; use drop_new, drop_old or block")
	case onSlow > fanout.CatchUp:
		reject("on_slow is %d; use drop_new, drop_old, block or, for a durable stream, catch_up", uint8(onSlow))
	}
	switch {
	case settings.FsyncMode > wal.None:
		reject("fsync mode is %d; use on_commit, periodic or none", uint8(settings.FsyncMode))
	case settings.FsyncMode != wal.OnCommit && !durable:
		reject("fsync mode is %v, but the stream is in memory; omit it, or create a durable stream",
			settings.FsyncMode)
	}
	if r.MaxAge != 0 && r.MaxAge < time.Second {
		reject("retention max age is %v; use at least 1s, or omit it", r.MaxAge)
	}
	if w := settings.DedupWindow; w != 0 && (w < time.Second || w > shard.MaxDedupWindow || w%time.Second != 0) {
		reject("the deduplication window is %v; use whole seconds from 1s to %v, or omit it", w, shard.MaxDedupWindow)
	}
	switch c := settings.Compression; {
	case !c.IsValid():
		reject("compression is %.40q; use producer, uncompressed, zstd, lz4, snappy or gzip", c)
	case c.IsCodec() && (!durable || cfg.Kind == model.KindCache):
		reject("compression is %s, but only durable streams are compressed; omit it, or create a durable stream", c)
	}
	checkCompaction(cfg, settings, reject)
	errs = append(errs, checkTiering(cfg, settings)...)
	if r.MaxSizeBytes < 0 {
		reject("retention max size is %d bytes; use at least 1, or omit it", r.MaxSizeBytes)
	}
	if r != (model.Retention{}) && cfg.Kind == model.KindCache {
		reject("retention does not apply to caches; omit it: entries stay until they expire or are deleted")
	}
	if r.SettledGroups != "" {
		groups := strings.Split(r.SettledGroups, ",")
		if !durable {
			reject("the retention setting \"settled\" is %q, but an in-memory stream has no consumer groups; "+
				"omit it, or create a durable stream", r.SettledGroups)
		}
		if len(groups) > maxRetentionGroups {
			reject("the retention setting \"settled\" lists %d consumer groups; list at most %d",
				len(groups), maxRetentionGroups)
			groups = groups[:maxRetentionGroups] // limits the length of the error
		}
		for _, name := range groups {
			errs = append(errs, checkName("group", strings.TrimPrefix(name, record.SubscriptionPrefix)))
		}
	}
	return errors.Join(errs...)
}

// checkConfigConflict compares the configuration of an existing stream with a requested
// configuration. It returns a *ConflictError for the first field that differs, or nil if they
// match. A zero MaxLag, DedupWindow, Compression, LogAppendTime or DisplayName in the request matches any value.
// So does a zero field of Compaction, except for the policy, which decides whether records are deleted,
// and a zero field of Tiering.
func checkConfigConflict(object string, existing, requested model.StreamConfig) error {
	window := cmp.Or(existing.DedupWindow, shard.DefaultDedupWindow)
	has, wants := existing.Compaction, requested.Compaction
	wants.DeleteRetention = cmp.Or(wants.DeleteRetention, has.DeleteRetention)
	wants.MinDirtyRatio = cmp.Or(wants.MinDirtyRatio, has.MinDirtyRatio)
	if has.Policy == model.CleanupCompact {
		requested.Retention = existing.Retention // "unlimited" and "the broker's default" have the same effect
	}
	tiering := existing.Tiering
	for _, f := range []struct {
		name                string
		existing, requested any
	}{
		{"shards", existing.Shards, requested.Shards},
		{"routing", existing.Routing, requested.Routing},
		{"kind", existing.Kind, requested.Kind},
		{"durable", existing.Durable, requested.Durable},
		{"on_slow", existing.OnSlow, requested.OnSlow},
		{"fsync mode", existing.FsyncMode, requested.FsyncMode},
		{"cleanup policy", cmp.Or(has.Policy, model.CleanupDelete), cmp.Or(wants.Policy, model.CleanupDelete)},
		{"minimum compaction lag", has.MinLag, cmp.Or(wants.MinLag, has.MinLag)},
		{"maximum compaction lag", has.MaxLag, cmp.Or(wants.MaxLag, has.MaxLag)},
		{"delete retention", has.EffectiveDeleteRetention(), wants.EffectiveDeleteRetention()},
		{"minimum dirty ratio", has.EffectiveMinDirtyRatio(), wants.EffectiveMinDirtyRatio()},
		{"max age", existing.Retention.MaxAge, requested.Retention.MaxAge},
		{"max size", existing.Retention.MaxSizeBytes, requested.Retention.MaxSizeBytes},
		{"retention settled", existing.Retention.SettledGroups, requested.Retention.SettledGroups},
		{"tiering", tiering.IsEnabled, requested.Tiering.IsEnabled || tiering.IsEnabled},
		{"local max age", tiering.LocalMaxAge, cmp.Or(requested.Tiering.LocalMaxAge, tiering.LocalMaxAge)},
		{"local max size", tiering.LocalMaxBytes, cmp.Or(requested.Tiering.LocalMaxBytes, tiering.LocalMaxBytes)},
		{"consistency", existing.Consistency, requested.Consistency},
		{"delivery", existing.Delivery, requested.Delivery},
		{"region", existing.Region, requested.Region},
		{"log_append_time", existing.LogAppendTime, requested.LogAppendTime || existing.LogAppendTime},
		{"max_lag", existing.MaxLag, cmp.Or(requested.MaxLag, existing.MaxLag)},
		{"dedup_window", window, cmp.Or(requested.DedupWindow, window)},
		{"compression", existing.Compression.Effective(),
			cmp.Or(requested.Compression, existing.Compression).Effective()},
		{"display name", existing.DisplayName, cmp.Or(requested.DisplayName, existing.DisplayName)},
	} {
		if f.existing != f.requested {
			return &ConflictError{
				Object: object, Field: f.name, Existing: fmt.Sprint(f.existing), Requested: fmt.Sprint(f.requested),
			}
		}
	}
	return nil
}
