package admin

import (
	"cmp"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
)

// checkCompaction rejects the values that mergeCompaction cannot convert. The catalog validates the merged settings.
func checkCompaction(r *api.KeyCompaction, reject func(string, ...any)) {
	checkMillis := func(name string, millis *uint64) {
		if limit := uint64(catalog.MaxCompactionDuration.Milliseconds()); millis != nil && *millis > limit {
			reject("compaction.%s is %d; give a number from 0 to %d", name, *millis, limit)
		}
	}
	checkMillis("min_lag_ms", r.MinLagMillis)
	checkMillis("max_lag_ms", r.MaxLagMillis)
	checkMillis("delete_retention_ms", r.DeleteRetentionMillis)
	if ratio := r.MinDirtyRatio; ratio != nil && (*ratio < 0 || *ratio > 1) {
		reject("compaction.min_dirty_ratio is %v; give a number from 0 to 1", *ratio)
	}
	if r.Policy != nil && *r.Policy == "" {
		reject(`compaction.policy is empty; give "delete", "compact" or "compact,delete"`)
	}
}

// mergeCompaction copies the fields that r includes into c.
func mergeCompaction(c *model.Compaction, r *api.KeyCompaction) {
	if r.Policy != nil {
		c.Policy = model.CleanupPolicy(*r.Policy)
	}
	if r.MinLagMillis != nil {
		c.MinLag = time.Duration(*r.MinLagMillis) * time.Millisecond
	}
	if r.MaxLagMillis != nil {
		c.MaxLag = time.Duration(*r.MaxLagMillis) * time.Millisecond
	}
	// In the remaining fields of c, zero selects the default and a negative value means zero.
	if r.DeleteRetentionMillis != nil {
		c.DeleteRetention = cmp.Or(time.Duration(*r.DeleteRetentionMillis)*time.Millisecond, -1)
	}
	if r.MinDirtyRatio != nil {
		c.MinDirtyRatio = cmp.Or(*r.MinDirtyRatio, -1)
	}
}

// compactionJSON returns the effective values of c, or nil if c sets none.
func compactionJSON(c model.Compaction) *api.KeyCompaction {
	if c == (model.Compaction{}) {
		return nil
	}
	return &api.KeyCompaction{
		Policy:                new(string(cmp.Or(c.Policy, model.CleanupDelete))),
		MinLagMillis:          new(catalog.CeilMillis(c.MinLag)),
		MaxLagMillis:          new(catalog.CeilMillis(c.MaxLag)),
		DeleteRetentionMillis: new(catalog.CeilMillis(c.EffectiveDeleteRetention())),
		MinDirtyRatio:         new(c.EffectiveMinDirtyRatio()),
	}
}
