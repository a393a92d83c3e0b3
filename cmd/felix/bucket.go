package main

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rest"
)

// These limits exceed those of the broker, so that the user sees the broker's error.
const (
	bucketChangeTimeout = time.Minute + adminRequestTimeout
	bucketBackupTimeout = time.Hour + adminRequestTimeout
)

func (a *app) bucketCommand() *cobra.Command {
	return parentCommand("bucket", "Manage the object store and the continuous backup",
		a.bucketStatusCommand(), a.bucketCheckCommand(), a.bucketBackupCommand(),
		a.bucketTakeOverCommand(), a.bucketReleaseCommand())
}

// postToBucket runs an operation, and returns the resulting state of the bucket.
func (a *app) postToBucket[B any](
	cmd *cobra.Command, operation rest.Operation[B, api.Bucket], timeout time.Duration, body B,
) (api.Bucket, error) {
	c := a.newAdminClient(cmd, writeAccess)
	c.client.Timeout = timeout
	report, err := c.call(cmd.Context(), operation.At(), body)
	if r, ok := errors.AsType[*api.Error](err); ok && r.Code == api.CodeUnavailable {
		return report, &userError{exitUnavailable, "bucket " + cmd.Name() + " failed", r.Message, "`felix bucket status`"}
	}
	return report, err
}

func (a *app) bucketStatusCommand() *cobra.Command {
	cmd := simpleCommand("status", "Show the owner of the bucket, the last backup and pending uploads", 0,
		func(cmd *cobra.Command, _ []string) error {
			report, err := a.callAdmin(cmd, rest.GetBucket.At(), nil)
			if err != nil {
				return err
			}
			return a.printDataOrText(report, "%s", formatBucket(&report))
		})
	cmd.Long = `Show the owner of the bucket, the last backup and pending uploads. The command sends no request to
the object store, so it also works during an outage. The contents are those of the last sweep.`
	return cmd
}

// formatBucket returns the facts about the cluster, followed by a table of the brokers and by their errors.
func formatBucket(r *api.Bucket) string {
	var rows [][]string
	var notes []string
	isUsed := r.State != api.BucketDisabled
	for _, b := range r.Brokers {
		isUsed = isUsed || len(b.Errors) > 0
		rows = append(rows, []string{health.Sanitize(b.Name), health.Sanitize(b.State), formatBytes(b.PendingBytes)})
		for _, text := range b.Errors {
			if text != r.Reason {
				notes = append(notes, health.Sanitize(b.Name+": "+text)+"\n")
			}
		}
	}
	if !isUsed {
		return "No object store is configured. Start every broker with `--object-store URL`.\n"
	}
	var text strings.Builder
	printTable(&text, nil, bucketFacts(r))
	text.WriteString("\n")
	printTable(&text, []string{"BROKER", "STATE", "AWAITING UPLOAD"}, rows)
	return text.String() + strings.Join(notes, "")
}

// bucketFacts returns a table row for each fact that r includes.
func bucketFacts(r *api.Bucket) (rows [][]string) {
	add := func(name, value string) {
		if value != "" {
			rows = append(rows, []string{name, health.Sanitize(value)})
		}
	}
	add("bucket", r.Location)
	add("state", r.State)
	add("reason", r.Reason)
	add("timeline", r.Timeline)
	add("restored from", r.RestoredFrom)
	if len(r.InheritedTimelines) > 0 {
		add("inherited", strings.Join(r.InheritedTimelines, ", ")+"; kept until `felix bucket release`")
	}
	if b := r.Backup; b.Time.IsZero() {
		add("backup", "no restore point is known")
	} else {
		add("backup", fmt.Sprintf("complete up to %s (%v ago), %s", formatAppendTime(b.Time), b.Age, formatBytes(b.Bytes)))
	}
	if n := r.Backup.BasesInProgress; n > 0 {
		add("base", "uploading all data of "+pluralize(n, "lane"))
	}
	if s := r.Sweep; s != nil {
		add("contents", fmt.Sprintf("%s in %s at %s", formatBytes(s.Bytes), pluralize(int(s.Objects), "object"), formatExpiry(s.Time)))
		if s.Points > 0 {
			add("oldest point", formatAppendTime(s.OldestPoint))
		}
	}
	if r.State == api.BucketOwner {
		add("retention", fmt.Sprintf("restore points are kept for %v", r.Backup.Retention))
		add("deletion", fmt.Sprintf("deleted data leaves this timeline within %v", r.DeletionTime))
	}
	return rows
}

func (a *app) bucketCheckCommand() *cobra.Command {
	cmd := simpleCommand("check", "Test a broker's access to the bucket", 0, func(cmd *cobra.Command, _ []string) error {
		report, err := a.postToBucket(cmd, rest.CheckBucket, adminRequestTimeout, nil)
		if err != nil {
			return err
		}
		if report.Reason != "" {
			fmt.Fprintln(a.stderr, "felix: "+health.Sanitize(report.Reason))
		}
		return a.printDataOrText(report, "the broker can write, read, list and delete in %s\n", health.Sanitize(report.Location))
	})
	cmd.Long = `Make one broker write, read, list and delete a small object with its own credentials. The command fails
without writing if another cluster owns the prefix. Select each broker with --admin to test them all.`
	return cmd
}

func (a *app) bucketBackupCommand() *cobra.Command {
	var request api.BucketBackupRequest
	cmd := simpleCommand("backup", "Store a restore point now, and wait for it", 0, func(cmd *cobra.Command, _ []string) error {
		report, err := a.postToBucket(cmd, rest.BackUpToBucket, bucketBackupTimeout, request)
		if err != nil {
			return err
		}
		return a.printDataOrText(report, "the backup in %s is complete up to %s\n",
			health.Sanitize(report.Location), formatAppendTime(report.Backup.Time))
	})
	cmd.Long = `Wait until the bucket has every write that was acknowledged before this command, for at most an hour.
The brokers also check that the earlier objects of the backup still exist.

The backup is continuous, so you need this command only to be sure of a point, for example before a
risky change. "felix restore --at" accepts the printed time.`
	cmd.Flags().BoolVar(&request.Base, "base", false,
		"upload all local data again, instead of only the changes, and repair tiered objects")
	return cmd
}

func (a *app) bucketTakeOverCommand() *cobra.Command {
	var request api.BucketTakeOverRequest
	cmd := simpleCommand("take-over", "Make this cluster the owner of the bucket's prefix", 0,
		func(cmd *cobra.Command, _ []string) error {
			report, err := a.postToBucket(cmd, rest.TakeOverBucket, bucketChangeTimeout, request)
			if err != nil {
				return err
			}
			return a.printDataOrText(report, "this cluster owns %s as timeline %s; `felix bucket backup` waits for its backup\n",
				health.Sanitize(report.Location), health.Sanitize(report.Timeline))
		})
	cmd.Long = `Make this cluster the owner of the prefix, so that it backs up and uploads tiered streams.

Use it on a restored cluster that replaces the original cluster, and never in a drill: the previous
owner stops its backups and uploads. Its objects are kept until "felix bucket release".`
	cmd.Flags().BoolVar(&request.Force, "force", false,
		"proceed even if the owner is still running, or if this cluster was not restored from it")
	return cmd
}

func (a *app) bucketReleaseCommand() *cobra.Command {
	var yes bool
	cmd := simpleCommand("release", "Delete the backups of the prefix's earlier owners", 0,
		func(cmd *cobra.Command, _ []string) error {
			if !yes {
				if err := a.confirmRelease(cmd); err != nil {
					return err
				}
			}
			report, err := a.postToBucket(cmd, rest.ReleaseBucket, bucketChangeTimeout, nil)
			if err != nil {
				return err
			}
			return a.printDataOrText(report, "released the earlier timelines in %s; sweeps will delete their unused objects\n",
				health.Sanitize(report.Location))
		})
	cmd.Long = `Allow the deletion of the objects that the earlier owners of the prefix have written. Afterwards, you
cannot restore to a time before this timeline. Tiered records that this cluster refers to are kept.`
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "skip the confirmation prompt")
	return cmd
}

// confirmRelease asks the user to type the location of the bucket.
func (a *app) confirmRelease(cmd *cobra.Command) error {
	report, err := a.newAdminClient(cmd, writeAccess).call(cmd.Context(), rest.GetBucket.At(), nil)
	if err != nil {
		return err
	}
	location := health.Sanitize(report.Location)
	return a.confirmEffect(cmd, location, "This removes all backups of the earlier timelines in "+location+".")
}
