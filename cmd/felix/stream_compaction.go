package main

import (
	"fmt"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
)

// The values of api.KeyCompaction.Policy.
const (
	policyDelete        = "delete"
	policyCompact       = "compact"
	policyCompactDelete = "compact,delete"
)

// compactionFlags holds the flags for compaction by key. An empty string means that the flag was not set.
type compactionFlags struct {
	compact                                                bool
	policy, minLag, maxLag, deleteRetention, minDirtyRatio string
}

func (f *compactionFlags) addFlags(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.BoolVar(&f.compact, "compact", false,
		"keep only the latest record of each key; retention applies only if this command also sets a limit")
	flags.StringVar(&f.policy, "cleanup-policy", "",
		"how old records are removed: delete (by retention), compact (by key) or compact,delete (both)")
	flags.StringVar(&f.minLag, "min-compaction-lag", "", "age below which a record is not compacted, such as 10m")
	flags.StringVar(&f.maxLag, "max-compaction-lag", "",
		"age by which a record is compacted, such as 7d; 0 sets no deadline")
	flags.StringVar(&f.deleteRetention, "delete-retention", "",
		"how long a tombstone stays after it was first compacted (default for a new stream: 24h)")
	flags.StringVar(&f.minDirtyRatio, "min-dirty-ratio", "",
		"share of uncompacted bytes, from 0 to 1, at which a shard is compacted (default for a new stream: 0.5)")
}

// addToRequest validates the flags that were set and adds them to a request body. setsLimit reports whether the
// same command sets a retention limit.
func (f *compactionFlags) addToRequest(cmd *cobra.Command, body map[string]any, setsLimit bool) error {
	var c api.KeyCompaction
	switch hasCompact := cmd.Flags().Changed("compact"); {
	case hasCompact && f.policy != "":
		return usageError(cmd, "--compact and --cleanup-policy cannot be combined")
	case f.compact && setsLimit:
		c.Policy = new(policyCompactDelete)
	case f.compact:
		c.Policy = new(policyCompact)
	case hasCompact:
		c.Policy = new(policyDelete)
	case f.policy == policyDelete || f.policy == policyCompact || f.policy == policyCompactDelete:
		c.Policy = &f.policy
	case f.policy != "":
		return usageError(cmd,
			fmt.Sprintf("invalid --cleanup-policy %q; use delete, compact or compact,delete", f.policy))
	}
	for _, flag := range []struct {
		name, text string
		millis     **uint64
	}{
		{"min-compaction-lag", f.minLag, &c.MinLagMillis},
		{"max-compaction-lag", f.maxLag, &c.MaxLagMillis},
		{"delete-retention", f.deleteRetention, &c.DeleteRetentionMillis},
	} {
		if d, ok := parseDelay(flag.text); ok && d%time.Millisecond == 0 {
			*flag.millis = new(uint64(d.Milliseconds()))
		} else if flag.text != "" {
			return usageError(cmd, fmt.Sprintf(
				"invalid --%s %q; use a duration in whole milliseconds, such as 30s or 7d", flag.name, flag.text))
		}
	}
	if ratio, err := strconv.ParseFloat(f.minDirtyRatio, 64); err == nil && ratio >= 0 && ratio <= 1 {
		c.MinDirtyRatio = &ratio
	} else if f.minDirtyRatio != "" {
		return usageError(cmd, fmt.Sprintf("invalid --min-dirty-ratio %q; use a number from 0 to 1", f.minDirtyRatio))
	}
	if c == (api.KeyCompaction{}) {
		return nil
	}
	if c.Policy == nil && cmd.Name() == "create" {
		return usageError(cmd, "the settings of compaction have no effect without a policy; add --compact")
	}
	body["compaction"] = c
	return nil
}

// cleanupPolicy returns the effective cleanup policy of a stream.
func cleanupPolicy(s api.Stream) string {
	if s.Compaction == nil || s.Compaction.Policy == nil {
		return policyDelete
	}
	return *s.Compaction.Policy
}

// cleanupRows returns a table row with a stream's compaction settings, or no row if it has set none.
func cleanupRows(s api.Stream) [][]string {
	c := s.Compaction
	if c == nil {
		return nil
	}
	text := cleanupPolicy(s)
	addDuration := func(name string, millis *uint64, showsZero bool) {
		if millis != nil && (*millis > 0 || showsZero) {
			text += fmt.Sprintf("; %s %v", name, time.Duration(*millis)*time.Millisecond)
		}
	}
	addDuration("min compaction lag", c.MinLagMillis, false)
	addDuration("max compaction lag", c.MaxLagMillis, false)
	addDuration("delete retention", c.DeleteRetentionMillis, true)
	if c.MinDirtyRatio != nil {
		text += fmt.Sprintf("; min dirty ratio %v", *c.MinDirtyRatio)
	}
	return [][]string{{"cleanup", text}}
}
