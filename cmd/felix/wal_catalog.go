package main

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"felix/broker"
)

func (a *app) walCatalogRebuildCommand() *cobra.Command {
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "rebuild DATA",
		Short: "Make the catalog anew from what the log keeps of each stream",
		Long: "Rebuild makes the catalog of a data directory anew, with the durable streams that the log holds, their names and settings.\n" +
			"Deleted streams stay deleted. Streams in memory, empty tenants and namespaces, and display names are not in the log.\n" +
			"The old catalog is kept beside the new one. No broker may use the directory.",
		Example:     "  felix wal catalog rebuild ./felix-data --dry-run\n  felix wal catalog rebuild ./felix-data",
		Args:        withArgs(1, 1, "a data directory"),
		Annotations: map[string]string{outputs: "table json yaml"},
		RunE: func(_ *cobra.Command, args []string) error {
			lanes, err := findLanes(args[0])
			if err != nil {
				return err
			}
			release, holder := holdLanes(lanes)
			if release(); holder != "" {
				return busy("the catalog was not made anew", holder, args[0])
			}
			r, err := broker.RebuildCatalog(args[0], dryRun)
			if err != nil {
				return &problem{exitFailure, "the catalog was not made anew", err.Error(), "the same command when that is mended"}
			}
			if a.asData() {
				return a.printData(r)
			}
			var rows [][]string
			for _, s := range append(r.Streams, r.Unnamed...) {
				name := s.Path
				switch {
				case name == "":
					name = "(no name; kept and not served)"
				case s.Cache:
					name += " (cache)"
				}
				rows = append(rows, []string{name, strconv.FormatUint(s.ID, 10), strconv.Itoa(int(s.Shards)), strconv.FormatUint(uint64(s.Records), 10)})
			}
			if len(rows) > 0 {
				if err := printTable(a.stdout, []string{"STREAM", "ID", "SHARDS", "RECORDS"}, rows); err != nil {
					return err
				}
			}
			said := []string{fmt.Sprintf("wrote %s with %s", r.Journal, count(len(r.Streams), "stream"))}
			if dryRun {
				said[0] = fmt.Sprintf("nothing was changed; without --dry-run %s gets %s", r.Journal, count(len(r.Streams), "stream"))
			}
			if r.Replaced != "" {
				said = append(said, "the one before is "+r.Replaced)
			}
			fmt.Fprintln(a.stdout, strings.Join(said, "; "))
			return nil
		},
	}
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "show what would be made and change nothing")
	return cmd
}
