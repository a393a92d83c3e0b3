package main

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker"
)

// pointTimeLayout has the full precision of a restore point, so that --at selects the point whose time was printed.
const pointTimeLayout = "2006-01-02T15:04:05.000000Z07:00"

type restoreFlags struct {
	at, backupKeyFile             string
	list, keepCA, takeOver, force bool
	incomplete, withoutPasswords  bool
}

func (a *app) restoreCommand() *cobra.Command {
	var f restoreFlags
	cmd := simpleCommand("restore SOURCE [DATA]",
		"Verify the backup in a directory or at an object store's URL and, if DATA is given, restore it into that new data directory", 1,
		func(cmd *cobra.Command, args []string) error {
			source, data := args[0], append(args, "")[1]
			switch {
			case f.list && (data != "" || f != restoreFlags{list: true}):
				return usageError(cmd, "--list takes only the URL of an object store")
			case f.withoutPasswords && f.backupKeyFile != "":
				return usageError(cmd, "--without-passwords excludes --backup-key-file")
			case f.force && !f.takeOver:
				return usageError(cmd, "--force needs --take-over")
			case f.at == "" && cmd.Flags().Changed("at"): // such as an unset variable in a script
				return usageError(cmd, "--at needs a time")
			case f.list:
				return a.listRestorePoints(cmd, source)
			}
			return a.restore(cmd, source, data, f)
		})
	flags := cmd.Flags()
	flags.BoolVar(&f.keepCA, "keep-ca", false,
		"keep the certificate authority, so that clients need no new CA file; needs backup --include-ca")
	flags.StringVar(&f.backupKeyFile, "backup-key-file", "",
		"restore the passwords of users with the key in this `FILE`, which was the brokers' backup_key_file")
	flags.BoolVar(&f.withoutPasswords, "without-passwords", false,
		"restore a backup with encrypted passwords without its key; users then need new passwords")
	flags.BoolVar(&f.list, "list", false, "list the restore points in the object store")
	flags.StringVar(&f.at, "at", "",
		"use the latest restore point up to this `TIME`, such as 02:50 (UTC), -20m or a time from --list (default: the newest)")
	flags.BoolVar(&f.incomplete, "incomplete", false,
		"also accept an incomplete restore point, in which some lanes are older and transactions may be torn")
	flags.BoolVar(&f.takeOver, "take-over", false,
		"make the restored broker the owner of the object store's prefix, so that backups and uploads continue")
	flags.BoolVar(&f.force, "force", false, "take over even if the owner appears to be running, or did not write the restore point")
	return cmd
}

func (a *app) listRestorePoints(cmd *cobra.Command, url string) error {
	points, err := broker.ListRestorePoints(cmd.Context(), url)
	if err != nil {
		return errorWithHint("cannot list the restore points", err)
	}
	now := time.Now()
	err = printSanitizedList(a, cmd, points, "The prefix has no restore points.", "TIME AGE TIMELINE STATE",
		func(p broker.RestorePoint) []string {
			state := "complete"
			if p.Incomplete {
				state = "incomplete"
			}
			age := now.Sub(p.Time).Round(time.Second)
			return []string{p.Time.Format(pointTimeLayout), age.String(), p.Timeline, state}
		})
	for _, p := range points {
		if p.Details != "" { // Standard error keeps the list readable for programs.
			fmt.Fprintf(cmd.ErrOrStderr(), "The newest incomplete point is %s, which needs --incomplete.\n%s\n",
				p.Time.Format(pointTimeLayout), p.Details)
		}
	}
	return err
}

func (f restoreFlags) options(now time.Time) (options []broker.RestoreOption, err error) {
	options = append(options, broker.WithBackupKeyFile(f.backupKeyFile))
	if f.withoutPasswords {
		options = append(options, broker.WithoutRestoredPasswords())
	}
	if f.keepCA {
		options = append(options, broker.WithRestoreCA())
	}
	if f.takeOver {
		options = append(options, broker.WithTakeOver(f.force))
	}
	if f.incomplete {
		options = append(options, broker.WithIncomplete())
	}
	if f.at == "" {
		return options, nil
	}
	at, err := time.Parse(time.RFC3339, f.at) // A listed time can be ahead of this machine's clock.
	if err != nil {
		at, err = parsePastTime(f.at, now)
	}
	if strings.HasPrefix(f.at, "-") {
		return append(options, broker.WithRestoreAge(now.Sub(at))), err
	}
	return append(options, broker.WithRestoreTime(at)), err
}

func (a *app) restore(cmd *cobra.Command, source, data string, f restoreFlags) error {
	start := time.Now()
	options, err := f.options(start)
	if err != nil {
		return usageError(cmd, err.Error())
	}
	r, err := broker.Restore(cmd.Context(), source, data, options...)
	if errors.Is(err, broker.ErrRestoreIncomplete) {
		return errorWithHint("the restore is incomplete, and resumes when you repeat this command", err)
	}
	if err != nil {
		return errorWithHint("nothing was restored", err)
	}
	contents := formatBackupManifest(&r.BackupManifest)
	notes := describeCompleteness(r, start, data == "") +
		strings.Join(append(r.Notes, describeRestoredCA(r.HasCA, f.keepCA)), "\n")
	if data == "" {
		err = a.printDataOrText(r, "%s %s %s\n%s\nTo restore it, also specify a data directory.\n",
			source, describeVerdict(r), contents, notes)
	} else {
		err = a.printDataOrText(r, "%s contains %s\n%s\n%s\n"+
			"API keys remain valid, but tokens do not.\n"+
			"Restart all clients, because they may have seen records that the backup lacks.\n%s",
			data, contents, describeFirstStart(r, data, f), notes, retentionPauseNotice)
	}
	missing := describeMissingData(r)
	switch {
	case err != nil || missing == "":
		return err
	case data == "":
		return &userError{exitFailure, "the backup is incomplete", "it lacks " + missing,
			"follow the notes above, or specify a data directory to restore all other data"}
	}
	return &userError{exitFailure, data + " can be started, but is incomplete", "the backup lacks " + missing,
		"follow the notes above, or restore another backup"}
}

// describeVerdict returns the words between the name and the contents of a verified backup.
func describeVerdict(r *broker.RestoreResult) string {
	switch {
	case describeMissingData(r) != "":
		return "contains"
	case r.Incomplete:
		return "has an incomplete point that can be restored:"
	case r.MissingPasswords > 0:
		return "has all records, but no passwords:"
	}
	return "is intact:"
}

// describeMissingData returns the numbers of the records and objects that a backup lacks, or "".
func describeMissingData(r *broker.RestoreResult) string {
	var parts []string
	if r.MissingRecords > 0 {
		parts = append(parts, pluralize(int(r.MissingRecords), "record"))
	}
	if r.MissingObjects > 0 {
		parts = append(parts, pluralize(r.MissingObjects, "tiered object"))
	}
	return strings.Join(parts, " and ")
}

// describeCompleteness returns lines about the data that a restore lacks.
func describeCompleteness(r *broker.RestoreResult, start time.Time, isVerification bool) string {
	if r.ObjectStore == "" {
		return describeExcludedRecords(&r.BackupManifest)
	}
	age := formatDuration(start.Sub(r.CreatedAt)) + " before this command started"
	if r.CreatedAt.After(start) {
		age = "which is ahead of this machine's clock"
	}
	subject := "The data"
	if describeMissingData(r) != "" {
		subject = "Apart from the missing records and objects, the data"
	}
	text := fmt.Sprintf("%s is complete up to %s, %s. A restore loses later writes, and skips their offsets.\n",
		subject, r.CreatedAt.Format(pointTimeLayout), age)
	if r.Incomplete {
		text = fmt.Sprintf("The restore point is INCOMPLETE: only some lanes have the writes up to %s, %s. "+
			"A restore loses all other writes, and skips their offsets.\n", r.CreatedAt.Format(pointTimeLayout), age)
	}
	check := "did not download"
	if isVerification {
		check = "has checked"
	}
	if records := countTieredRecords(&r.BackupManifest); records > 0 {
		text += fmt.Sprintf("The object store keeps %s, which this command %s.\n", pluralize(records, "tiered record"),
			check)
	}
	return text
}

func describeFirstStart(r *broker.RestoreResult, data string, f restoreFlags) string {
	const start = "Start a standalone broker with `felixd --data %s`; other brokers can then join it."
	if f.backupKeyFile != "" {
		data += " --backup-key-file " + shellQuote(f.backupKeyFile)
	}
	if r.ObjectStore == "" && countTieredRecords(&r.BackupManifest) == 0 {
		return fmt.Sprintf(start, data)
	}
	text := fmt.Sprintf(start, data+" --object-store "+shellQuote(cmp.Or(r.ObjectStore, "URL")))
	if f.takeOver {
		return text + "\nIt owns the prefix. When you no longer need the earlier restore points, run `felix bucket release`."
	}
	return text + "\nIt only reads the object store, and has no continuous backup until you run `felix bucket take-over`."
}

const retentionPauseNotice = "Retention and compaction by key are paused, so that they cannot delete the restored " +
	"records. Check the limits of the streams, and then run `felix storage resume-retention`.\n"

func describeRestoredCA(isIncluded, isKept bool) string {
	switch {
	case isKept:
		return "The restore keeps the CA. The backup and the disks of the old brokers also have its private key."
	case isIncluded:
		return "The backup includes the CA, but without --keep-ca clients need the new tls/cert.pem."
	}
	return "The backup has no CA, so clients need the new tls/cert.pem unless you set tls_cert."
}
