package main

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"felix/broker"
	"felix/broker/rest"
)

func (a *app) backupCommand() *cobra.Command {
	var includeCA, withoutTiered, withoutPasswords bool
	cmd := simpleCommand("backup DIR",
		"Back up durable streams, caches, groups and permissions of a running broker", 1,
		func(cmd *cobra.Command, args []string) error {
			c := a.newAdminClient(cmd, readAccess)
			if c.resolveErr != nil {
				return c.resolveErr
			}
			path := fmt.Sprintf("%s?include_ca=%t&without_tiered=%t&without_passwords=%t",
				rest.GetBackup.Path(), includeCA, withoutTiered, withoutPasswords)
			warning := ""
			if includeCA {
				warning = "It includes the private key of the CA, so keep it as secret as a data directory.\n"
			}
			body, err := c.client.Open(cmd.Context(), path)
			if err != nil {
				return c.explainRequestError(cmd.Context(), err)
			}
			defer body.Close()
			m, err := broker.SaveBackup(args[0], body)
			if err != nil {
				return errorWithHint("the backup failed", err)
			}
			return a.printDataOrText(m, "%s contains %s\n%s%s", args[0], formatBackupManifest(m), describeExcludedRecords(m), warning)
		})
	cmd.Flags().BoolVar(&includeCA, "include-ca", false,
		"include the certificate authority and its private key, for restore --keep-ca")
	cmd.Flags().BoolVar(&withoutTiered, "without-tiered", false,
		"omit the records that only the object store has; a restore then depends on their objects")
	cmd.Flags().BoolVar(&withoutPasswords, "without-passwords", false,
		"accept a backup without the passwords of users, if the broker has no backup_key_file")
	return cmd
}

// errorWithHint converts an error of the form "cause; hint" to a *userError.
func errorWithHint(summary string, err error) error {
	why, next, _ := strings.Cut(err.Error(), "; ")
	return &userError{exitFailure, summary, why, cmp.Or(next, "retry the command")}
}

func formatBackupManifest(m *broker.BackupManifest) string {
	records, lanes, bytes := 0, 0, int64(0)
	for _, f := range m.Files {
		records += int(f.Records)
		bytes += f.Bytes
		if strings.HasPrefix(f.Name, laneDirPrefix) {
			lanes++
		}
	}
	contents := pluralizeIrregular(records, "record or change", "records and changes")
	return fmt.Sprintf("%s in %s, %s, cluster version %d, as of %s", contents, pluralize(lanes, "lane"),
		formatBytes(bytes), m.ClusterVersion, formatExpiry(m.CreatedAt))
}

func countTieredRecords(m *broker.BackupManifest) (records int) {
	for _, f := range m.Files {
		records += int(f.TieredRecords)
	}
	return records
}

// describeExcludedRecords returns a line about the tiered records that a full backup lacks, or "" if there are none.
func describeExcludedRecords(m *broker.BackupManifest) string {
	records := countTieredRecords(m)
	if records == 0 {
		return ""
	}
	return fmt.Sprintf("The backup excludes %s. A restored broker needs the object store for those, "+
		"and the backup does not protect them from deletion.\n", pluralize(records, "tiered record"))
}
