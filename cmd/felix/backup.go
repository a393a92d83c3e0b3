package main

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"felix/broker"
)

func (a *app) backupCommand() *cobra.Command {
	return verb("backup DIR",
		"Copy all durable streams, caches, groups and rights into a new directory, while they are served", 1,
		func(cmd *cobra.Command, args []string) error {
			c := a.adminClient(cmd, reads)
			if c.err != nil {
				return c.err
			}
			body, err := c.client.Open(cmd.Context(), "/v1/backup")
			if err != nil {
				return c.explainFailure(cmd.Context(), err)
			}
			defer body.Close()
			m, err := broker.SaveBackup(args[0], body)
			if err != nil {
				return backupProblem("no backup was made", err)
			}
			return a.print(m, "%s has %s\n", args[0], manifestText(m))
		})
}

func (a *app) restoreCommand() *cobra.Command {
	return verb("restore DIR [DATA]", "Check a backup, and make a new data directory of it", 1,
		func(_ *cobra.Command, args []string) error {
			data := append(args, "")[1]
			m, err := broker.Restore(args[0], data)
			switch {
			case err != nil:
				return backupProblem("nothing was restored", err)
			case data == "":
				return a.print(m, "%s is whole: %s\nname a data directory to restore it\n", args[0], manifestText(m))
			}
			return a.print(m, "%s has %s\n`felixd --data %[1]s` serves it alone, and others can join. API keys hold; tokens "+
				"and certificates are new.\nClients may have offsets beyond its ends: start them again.\n", data, manifestText(m))
		})
}

func backupProblem(what string, err error) error {
	why, next, _ := strings.Cut(err.Error(), "; ")
	return &problem{exitFailure, what, why, cmp.Or(next, "the same command again")}
}

func manifestText(m *broker.BackupManifest) string {
	records, bytes := 0, int64(0)
	for _, f := range m.Files {
		records, bytes = records+int(f.Records), bytes+f.Bytes
	}
	return fmt.Sprintf("%d records and changes in %s, %s, as of %s", records, count(len(m.Files)-1, "lane"),
		bytesText(bytes), endText(m.CreatedAt))
}
