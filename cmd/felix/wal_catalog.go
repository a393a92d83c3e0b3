package main

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/unstable"
)

func (a *app) walCatalogRebuildCommand() *cobra.Command {
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "rebuild DATA",
		Short: "Rebuild the catalog from the stream metadata in the log",
		Long: `Rebuild the catalog of a data directory from the names and settings of the durable streams in the
log. Deleted streams stay deleted. The old catalog is kept next to the new catalog. No broker may be
using the directory.

All API keys, permissions and identity providers are lost, because they are not in the log. So are
in-memory streams, empty tenants and namespaces, and display names. Create them again afterwards.

The log may lack the last change of a stream's settings. Retention and compaction by key are
therefore paused until you run "felix storage resume-retention".`,
		Example:     "  felix wal catalog rebuild ./felix-data --dry-run\n  felix wal catalog rebuild ./felix-data",
		Args:        requireArgCount(1, 1, "a data directory"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"},
		RunE: func(_ *cobra.Command, args []string) error {
			lanes, err := findLanes(args[0])
			if err != nil {
				return err
			}
			release, holder := lockLanes(lanes)
			release()
			if holder != "" {
				return dataDirInUseError("the catalog was not rebuilt", holder, args[0])
			}
			r, err := unstable.RebuildCatalog(args[0], dryRun, time.Now)
			if err != nil {
				return &userError{exitFailure, "the catalog was not rebuilt", err.Error(), "fix the cause and retry"}
			}
			if a.isStructuredOutput() {
				return a.printStructured(r)
			}
			var rows [][]string
			for _, s := range append(r.Streams, r.UnnamedStreams...) {
				name := s.Path
				switch {
				case name == "":
					name = "(unnamed; data is kept but not served)"
				case s.IsCache:
					name += " (cache)"
				}
				records := strconv.FormatUint(s.RecordCount, 10)
				if s.HasCompactedRecords {
					records += " + compacted"
				}
				rows = append(rows, []string{
					name, strconv.FormatUint(s.ID, 10), strconv.Itoa(int(s.ShardCount)), records,
				})
			}
			if len(rows) > 0 {
				if err := printTable(a.stdout, []string{"STREAM", "ID", "SHARDS", "RECORDS"}, rows); err != nil {
					return err
				}
			}
			messages := []string{fmt.Sprintf("wrote %s with %s", r.JournalPath, pluralize(len(r.Streams), "stream"))}
			if dryRun {
				messages[0] = fmt.Sprintf("nothing was changed; without --dry-run, %s would contain %s",
					r.JournalPath, pluralize(len(r.Streams), "stream"))
			}
			if r.OldJournalPath != "" {
				messages = append(messages, "the previous catalog is "+r.OldJournalPath)
			}
			fmt.Fprintln(a.stdout, strings.Join(messages, "; "))
			if !dryRun {
				fmt.Fprintln(a.stdout, "retention and compaction by key are paused, because the log may have earlier "+
					"settings; start the broker, "+checkRetentionAdvice)
			}
			return nil
		},
	}
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "show the rebuilt catalog without writing it")
	return cmd
}
