package main

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"felix/broker"
)

func (a *app) backupCommand() *cobra.Command {
	var includeCA bool
	cmd := simpleCommand("backup DIR",
		"Back up durable streams, caches, groups and permissions of a running broker", 1,
		func(cmd *cobra.Command, args []string) error {
			c := a.newAdminClient(cmd, readAccess)
			if c.resolveErr != nil {
				return c.resolveErr
			}
			path, warning := "/v1/backup", ""
			if includeCA {
				path += "?include_ca=true"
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
			if includeCA && !m.HasCA {
				return &userError{exitFailure, args[0] + " has all data, but not the CA",
					"the broker does not support --include-ca", "upgrade the broker, and take another backup"}
			}
			return a.printDataOrText(m, "%s contains %s\n%s", args[0], formatBackupManifest(m), warning)
		})
	cmd.Flags().BoolVar(&includeCA, "include-ca", false,
		"include the certificate authority and its private key, for restore --keep-ca")
	return cmd
}

func (a *app) restoreCommand() *cobra.Command {
	var keepCA bool
	cmd := simpleCommand("restore DIR [DATA]",
		"Verify the backup in DIR and, if DATA is given, restore it into that new data directory", 1,
		func(_ *cobra.Command, args []string) error {
			data := append(args, "")[1]
			var options []broker.BackupOption
			if keepCA {
				options = append(options, broker.WithCA())
			}
			r, err := broker.Restore(args[0], data, options...)
			if err != nil {
				return errorWithHint("nothing was restored", err)
			}
			contents := formatBackupManifest(&r.BackupManifest)
			notes := strings.Join(append(r.Notes, describeRestoredCA(r.HasCA, keepCA)), "\n")
			if data == "" {
				return a.printDataOrText(r, "%s is intact: %s\n%s\nTo restore it, also specify a data directory.\n",
					args[0], contents, notes)
			}
			return a.printDataOrText(r, "%s contains %s\n"+
				"Start a standalone broker with `felixd --data %[1]s`; other brokers can then join it.\n%[3]s\n"+
				"API keys remain valid, but tokens do not.\n"+
				"Restart all clients, because their offsets may be beyond the restored data.\n",
				data, contents, notes)
		})
	cmd.Flags().BoolVar(&keepCA, "keep-ca", false,
		"keep the certificate authority, so that clients need no new CA file; needs backup --include-ca")
	return cmd
}

func describeRestoredCA(isIncluded, isKept bool) string {
	switch {
	case isKept:
		return "The restore keeps the CA. The backup and the disks of the old brokers also have its private key."
	case isIncluded:
		return "The backup includes the CA, but without --keep-ca clients need the new tls/cert.pem."
	}
	return "The backup has no CA, so clients need the new tls/cert.pem unless you set tls_cert."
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
