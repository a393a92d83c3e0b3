package main

import (
	"fmt"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/broker/api"
)

// tieringFlags holds the flags for tiered streams. An empty string means that the flag was not set.
type tieringFlags struct {
	tiered          bool
	maxAge, maxSize string
}

func (f *tieringFlags) addFlags(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.BoolVar(&f.tiered, "tiered", false, "upload records to the object store, so that they can leave the disks")
	flags.StringVar(&f.maxAge, "local-max-age", "",
		"age at which uploaded records leave the disks, such as 6h; 0 sets no limit")
	flags.StringVar(&f.maxSize, "local-max-size", "",
		"size of each shard beyond which uploaded records leave the disks, such as 10GiB; 0 sets no limit")
}

// addToRequest validates the flags that were set and adds them to a request body.
func (f *tieringFlags) addToRequest(cmd *cobra.Command, body map[string]any) error {
	var t api.Tiering
	if cmd.Flags().Changed("tiered") {
		t.Enabled = &f.tiered
	}
	if age, ok := parseAge(f.maxAge); ok {
		t.LocalMaxAgeSeconds = new(uint64(age / time.Second))
	} else if f.maxAge != "" {
		return usageError(cmd,
			fmt.Sprintf("invalid --local-max-age %q; use a duration in whole seconds, such as 90m or 7d", f.maxAge))
	}
	if size, err := humanize.ParseBytes(f.maxSize); err == nil {
		t.LocalMaxSizeBytes = &size
	} else if f.maxSize != "" {
		return usageError(cmd, fmt.Sprintf("invalid --local-max-size %q; use a size such as 10GiB", f.maxSize))
	}
	if t == (api.Tiering{}) {
		return nil
	}
	if t.Enabled == nil && cmd.Name() == "create" {
		return usageError(cmd, "local limits apply only to a tiered stream; add --tiered")
	}
	body["tiering"] = t
	return nil
}

func isTiered(s api.Stream) bool {
	return s.Tiering != nil && s.Tiering.Enabled != nil && *s.Tiering.Enabled
}

// tieringRows returns table rows with a stream's local limits and with the location of its records. A stream that was
// never tiered has none.
func tieringRows(s api.Stream) (rows [][]string) {
	if isTiered(s) {
		age, size := "any age", "any size"
		if n := s.Tiering.LocalMaxAgeSeconds; n != nil && *n > 0 {
			age = (time.Duration(*n) * time.Second).String()
		}
		if n := s.Tiering.LocalMaxSizeBytes; n != nil && *n > 0 {
			size = humanize.IBytes(*n) + " per shard"
		}
		rows = append(rows, []string{"local limit", age + ", " + size})
	}
	if c := s.Contents; c != nil && (isTiered(s) || c.TieredBytes > 0) {
		rows = append(rows, []string{"location", fmt.Sprintf("%s on disk, %s only in the object store",
			formatBytes(c.Bytes), formatBytes(c.TieredBytes))})
	}
	return rows
}
