package main

import (
	"cmp"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
	"felix/core/pace"
)

const (
	// purgeProgressInterval is the time between the progress lines of `felix storage purge`,
	// and the longest time between its requests.
	purgeProgressInterval = time.Second
	// firstPurgePoll is the delay of its first request. Each further delay is twice as long.
	firstPurgePoll = 10 * time.Millisecond
)

func (a *app) storageCommand() *cobra.Command {
	return parentCommand("storage", "Show and reclaim the disk space of all brokers",
		a.storageStatusCommand(), a.storagePurgeCommand(), a.storageResumeRetentionCommand())
}

const retentionPausedNote = "retention and compaction by key are paused after a restore or a recovery; " +
	"`felix storage resume-retention` resumes them"

const checkRetentionAdvice = "check the settings of the streams, and then run `felix storage resume-retention`"

func (a *app) storageResumeRetentionCommand() *cobra.Command {
	cmd := simpleCommand("resume-retention",
		"Resume retention after a restore, or confirm a lower default retention", 0,
		func(cmd *cobra.Command, _ []string) error {
			var report api.StorageReport
			d := deletion{target: rest.ResumeRetention.At().Target, name: "resume",
				subject: "the retention of all streams"}
			if err := a.sendConfirmed(cmd, a.newAdminClient(cmd, writeAccess), d, &report); err != nil {
				return err
			}
			return a.printDataOrText(report, "retention and compaction by key are running\n")
		})
	cmd.Long = `Resume retention, compaction by key and the expiry of Kafka offsets, which a restore pauses. So does
a recovery or a rebuild of the catalog. The command also applies the broker's retention_seconds and
retention_bytes, which wait for it after a change that would delete records.

Within seconds, all brokers delete the records that exceed the limits of their streams. This cannot
be undone, so the command counts those records and asks for a confirmation.`
	return addYesFlag(cmd)
}

func (a *app) storageStatusCommand() *cobra.Command {
	cmd := simpleCommand("status", "Show the live, reclaimable and reserved bytes of every lane", 0,
		func(cmd *cobra.Command, _ []string) error {
			report, err := a.callAdmin(cmd, rest.GetStorage.At(), nil)
			if err != nil {
				return err
			}
			return a.printDataOrText(report, "%s", formatStorageReport(&report))
		})
	cmd.Long = `Show how much disk space every lane uses on every broker.

  LIVE         data that can still be read, with its index
  RECLAIMABLE  deleted data that defragmentation has not removed yet
  RESERVED     space that is allocated in advance for new writes and for defragmentation
  ON DISK      the sum of these three
  FREE         free space on the broker's file system

A line for each broker shows the progress of the scrubber, which verifies all
stored records in the background.`
	return cmd
}

// describeScrub summarizes the progress and the findings of a broker's scrubber.
func describeScrub(s api.ScrubStatus) string {
	text := "no complete pass yet"
	if !s.Completed.IsZero() {
		text = "last pass completed " + formatExpiry(s.Completed)
	}
	if s.RemainingBytes > 0 {
		text += "; " + formatBytes(s.RemainingBytes) + " left in the current pass"
	}
	if s.CorruptSegments > 0 {
		text += "; found " + pluralize(int(s.CorruptSegments), "corrupt segment")
	}
	if s.UnrepairedRanges > 0 {
		text += "; " + pluralize(s.UnrepairedRanges, "range") + " not repaired, see `felix doctor`"
	}
	return text
}

// formatStorageReport returns a table of all lanes with totals, followed by notes on the scrubbers,
// on brokers that did not respond and on the latest purge.
func formatStorageReport(r *api.StorageReport) string {
	row := func(broker, lane string, u api.StorageUsage, free string) []string {
		return []string{
			replaceControlChars(broker), lane, formatBytes(u.LiveBytes), formatBytes(u.ReclaimableBytes),
			formatBytes(u.ReservedBytes), formatBytes(u.DiskBytes), free,
		}
	}
	var rows [][]string
	var notes []string
	var freeBytes int64
	for _, b := range r.Brokers {
		if b.Error != "" {
			notes = append(notes, b.Name+" is not included: "+b.Error)
			continue
		}
		for _, lane := range b.Lanes {
			rows = append(rows, row(b.Name, strconv.FormatUint(lane.ID, 10), lane.Usage, "-"))
		}
		rows = append(rows, row(b.Name, "total", b.Total, formatBytes(b.FreeBytes)))
		freeBytes += b.FreeBytes
		notes = append(notes, "scrubber of "+b.Name+": "+describeScrub(b.Scrub))
	}
	if len(r.Brokers) > 1 {
		rows = append(rows, row("(all)", "total", r.Total, formatBytes(freeBytes)))
	}
	if c := r.Purge; c != nil {
		state := c.State
		if !c.Ended() {
			state = "purging " + state
		}
		notes = append(notes, "purge of "+formatExpiry(c.Started)+": "+state)
		notes = append(notes, describePurgeFailures(c)...)
	}
	if r.RetentionPaused {
		notes = append(notes, retentionPausedNote)
	}
	var text strings.Builder
	printTable(&text, []string{"BROKER", "LANE", "LIVE", "RECLAIMABLE", "RESERVED", "ON DISK", "FREE"}, rows)
	for _, note := range notes {
		text.WriteString(replaceControlChars(note) + "\n")
	}
	return text.String()
}

func describePurgeFailures(c *api.Purge) (texts []string) {
	for _, b := range c.Brokers {
		if b.Error != "" {
			texts = append(texts, b.Name+" failed: "+b.Error)
		}
	}
	return texts
}

func (a *app) storagePurgeCommand() *cobra.Command {
	var noWait bool
	cmd := simpleCommand("purge [STREAM]", "Remove all deleted data from the disks of all brokers now", 0,
		func(cmd *cobra.Command, args []string) error {
			call := rest.PurgeStorage.At()
			if len(args) > 0 {
				call = call.With(url.Values{"tenant_id": {a.tenant}, "namespace": {a.namespace}, "stream": args})
			}
			report, err := a.callAdmin(cmd, call, nil)
			if err != nil {
				return err
			}
			if noWait {
				return a.printDataOrText(report, "started a purge; `felix storage status` shows its state\n")
			}
			final, err := a.awaitPurge(cmd, &report)
			if err != nil {
				return err
			}
			return a.printPurgeResult(final)
		})
	cmd.Long = `Remove all deleted data from the disks of all brokers, and wait until that is done.

Brokers remove such data by themselves; this command only frees space and erases data sooner.
It covers deleted streams, trimmed records, discarded dead letters, and overwritten, deleted or
expired cache values. It may copy all live data, at the rate of defrag_bytes_per_sec.

It first forces a compaction pass over all compacted streams, or only over STREAM. The pass ignores
the dirty ratio and the active segment of a Kafka topic, but respects the minimum lag and the
retention of tombstones. It then rewrites the changelogs and defragments the lanes. These steps
always cover all streams, because streams share their files.

The purge continues if you interrupt the command. Running the command again starts a new
purge in its place. The command exits with 1 unless every broker has finished.`
	cmd.Flags().BoolVar(&noWait, "no-wait", false, "start the purge and exit")
	return cmd
}

// awaitPurge polls until the purge in first, or a later purge that replaced it, has
// ended. It prints progress to standard error, and returns the last report.
func (a *app) awaitPurge(cmd *cobra.Command, first *api.StorageReport) (*api.StorageReport, error) {
	report := first
	backoff := pace.Backoff{Min: firstPurgePoll, Max: purgeProgressInterval}
	for delay := backoff.Min; ; delay = backoff.Next(delay) {
		c := report.Purge
		if c == nil || c.Initiator != first.Purge.Initiator {
			return nil, &userError{
				exitFailure, "the outcome of the purge is unknown",
				"the broker has restarted, or another broker now responds at its address",
				"run the command again, with the address of a single broker",
			}
		}
		if c.Ended() {
			return report, nil
		}
		if delay == purgeProgressInterval && c.State == api.PurgeKeys {
			fmt.Fprintf(a.stderr, "felix: compacting by key: %s live\n", formatBytes(report.Total.LiveBytes))
		} else if delay == purgeProgressInterval {
			// The counter restarts with a broker, so it can be below its first value.
			written := max(int64(report.Total.DefragWrittenBytes-first.Total.DefragWrittenBytes), 0)
			fmt.Fprintf(a.stderr, "felix: purging %s: %s copied, %s still reclaimable\n",
				replaceControlChars(c.State), formatBytes(written), formatBytes(report.Total.ReclaimableBytes))
		}
		pace.Sleep(cmd.Context(), delay)
		err := a.retryDuringOutage(cmd.Context(), time.Now().Add(maxOutage), func() error {
			current, err := a.callAdmin(cmd, rest.GetStorage.At(), nil)
			report = &current
			return err
		})
		if cmd.Context().Err() != nil {
			fmt.Fprintln(a.stderr, "felix: the purge continues; `felix storage status` shows its state")
			return nil, cmd.Context().Err()
		}
		if err != nil {
			return nil, err
		}
	}
}

// printPurgeResult names the brokers that were purged. It returns an error if any broker was
// not.
func (a *app) printPurgeResult(report *api.StorageReport) error {
	var done []string
	for _, b := range report.Purge.Brokers {
		if b.Done {
			done = append(done, b.Name)
		}
	}
	total := report.Total
	note := ""
	if report.RetentionPaused {
		note = "superseded records remain, because " + retentionPausedNote + "\n"
	}
	err := a.printDataOrText(report, "purged %d of %s (%s); now %s live, %s reclaimable, %s reserved\n%s",
		len(done), pluralize(len(report.Purge.Brokers), "broker"),
		replaceControlChars(cmp.Or(strings.Join(done, ", "), "none")),
		formatBytes(total.LiveBytes), formatBytes(total.ReclaimableBytes), formatBytes(total.ReservedBytes), note)
	if report.Purge.State != api.PurgeDone {
		return &userError{
			exitFailure, "the purge is incomplete, so deleted data may remain on disk",
			replaceControlChars(strings.Join(describePurgeFailures(report.Purge), "; ")),
			"check the brokers with `felix doctor`, then run the command again",
		}
	}
	return err
}
