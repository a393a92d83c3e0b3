package main

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/rest"
	"felix/cmd/internal/version"
)

const hintShowUpgrade = "`felix cluster upgrade`"

func (a *app) clusterUpgradeCommand() *cobra.Command {
	var finalize, yes bool
	var wait time.Duration
	cmd := simpleCommand("upgrade", "Show the progress of an upgrade, or finalize it; also for a standalone broker", 0,
		func(cmd *cobra.Command, _ []string) error {
			if !finalize && (yes || cmd.Flags().Changed("wait")) {
				return usageError(cmd, "--yes and --wait need --finalize; "+
					"to wait between restarts, run `felix cluster status --wait 10m`")
			}
			if wait < 0 {
				return usageError(cmd, fmt.Sprintf("invalid --wait %v; use 0 or more", wait))
			}
			status, err := a.callAdmin(cmd, rest.GetUpgrade.At(), nil)
			if err != nil {
				return err
			}
			if _, newest := broker.ClusterVersions(); newest > status.TargetVersion {
				fmt.Fprintf(a.stderr, "warning: this felix supports cluster version %d, but no reachable broker does; "+
					"a broker runs a new release only after a restart\n", newest)
			}
			if !finalize || status.Phase == api.UpgradeFinalized {
				return a.printDataOrText(status, "%s", formatUpgradeStatus(&status))
			}
			if err := a.confirmFinalization(cmd, &status, yes); err != nil {
				return err
			}
			return a.finalizeUpgrade(cmd, status.TargetVersion, wait)
		})
	cmd.Flags().BoolVar(&finalize, "finalize", false, "enable the features of the new release; a rollback is then impossible")
	cmd.Flags().BoolVar(&yes, "yes", false, "with --finalize: skip the confirmation prompt")
	cmd.Flags().DurationVar(&wait, "wait", time.Minute,
		"with --finalize: how long to wait for the end of the finalization; 0 only starts it")
	return cmd
}

// confirmFinalization returns an error if the finalization cannot begin, or if the user does not confirm it.
func (a *app) confirmFinalization(cmd *cobra.Command, s *api.UpgradeStatus, yes bool) error {
	switch {
	case s.Phase == api.UpgradeUnknown:
		return &userError{
			exitConflict, "the upgrade cannot be finalized yet",
			formatAwaitedBrokers(s) + " cannot be reached", replaceControlChars(s.NextStep),
		}
	case s.Phase == api.UpgradeRolling:
		return &userError{
			exitConflict, fmt.Sprintf("cluster version %d cannot be finalized yet", s.TargetVersion),
			"these brokers are older or unreachable: " + formatAwaitedBrokers(s), replaceControlChars(s.NextStep),
		}
	case yes, s.Phase == api.UpgradeFinalizing:
		return nil
	case !a.interactive:
		return usageError(cmd, "a finalization cannot be undone; without a terminal, pass --yes")
	}
	question := fmt.Sprintf("%sAfter the finalization, no broker can return to a release without cluster version %d.\n"+
		"This cannot be undone. Continue?", formatBrokerVersions(s.Brokers), s.TargetVersion)
	if !a.confirmYesNo(cmd.Context(), question) {
		return &userError{exitFailure, "nothing was changed", "the finalization was not confirmed", hintShowUpgrade}
	}
	return nil
}

// finalizeUpgrade begins the finalization of target, waits until that version is active, and prints the status.
func (a *app) finalizeUpgrade(cmd *cobra.Command, target int, wait time.Duration) error {
	end := time.Now().Add(wait)
	var status api.UpgradeStatus
	err := a.retryDuringOutage(cmd.Context(), end, func() (err error) {
		status, err = a.callAdmin(cmd, rest.FinalizeUpgrade.At(), api.FinalizeRequest{Version: target})
		return err
	})
	var lastAwaited string
	for err == nil && status.ActiveVersion < target && time.Now().Before(end) {
		if awaited := formatAwaitedBrokers(&status); awaited != lastAwaited {
			fmt.Fprintln(a.stderr, "waiting for", awaited)
			lastAwaited = awaited
		}
		err = a.pollAgain(cmd.Context(), end, func() (err error) {
			status, err = a.callAdmin(cmd, rest.GetUpgrade.At(), nil)
			return err
		})
	}
	err = a.printUnlessError(err, status, "%s", formatUpgradeStatus(&status))
	if err == nil && wait > 0 && status.ActiveVersion < target {
		return &userError{
			exitFailure, "the finalization has not finished, and continues in the background",
			fmt.Sprintf("timed out after %v while waiting for %s", wait, formatAwaitedBrokers(&status)), hintShowUpgrade,
		}
	}
	return err
}

func formatAwaitedBrokers(s *api.UpgradeStatus) string {
	return cmp.Or(replaceControlChars(strings.Join(s.WaitingFor, ", ")), "the leader of the catalog")
}

func formatUpgradeStatus(s *api.UpgradeStatus) string {
	text := fmt.Sprintf("cluster version %d is active", s.ActiveVersion)
	switch s.Phase {
	case api.UpgradeFinalized:
		text += "; there is no newer version to finalize"
	case api.UpgradeUnknown:
		text += "; the release of " + formatAwaitedBrokers(s) + " is unknown"
	case api.UpgradeRolling:
		text += fmt.Sprintf("; version %d needs the new release on %s", s.TargetVersion, formatAwaitedBrokers(s))
	case api.UpgradeReady:
		text += fmt.Sprintf("; version %d can be finalized", s.TargetVersion)
	case api.UpgradeFinalizing:
		text += fmt.Sprintf("; the finalization of version %d waits for %s", s.TargetVersion, formatAwaitedBrokers(s))
	}
	text += "\n" + formatBrokerVersions(s.Brokers)
	if s.RollbackPossible {
		text += fmt.Sprintf("rollback: possible, to any release that supports cluster version %d\n", s.RequiredVersion)
	} else {
		text += fmt.Sprintf("rollback: only to a release that supports cluster version %d\n", s.RequiredVersion)
	}
	if s.NextStep != "" {
		text += "next: " + replaceControlChars(s.NextStep) + "\n"
	}
	return text
}

func formatBrokerVersions(brokers []api.BrokerVersion) string {
	var rows [][]string
	for _, b := range brokers {
		supported, release := "-", "unreachable"
		if b.Reachable {
			supported = version.FormatRange(b.MinVersion, b.MaxVersion)
			release = cmp.Or(b.Release, "unknown")
		}
		rows = append(rows, []string{replaceControlChars(b.Name), supported, replaceControlChars(release)})
	}
	var table strings.Builder
	_ = printTable(&table, []string{"BROKER", "SUPPORTS", "RELEASE"}, rows) // a Builder cannot fail
	return table.String()
}

// formatPendingUpgrade returns a line for the cluster status, or "" if no broker supports a newer version.
func formatPendingUpgrade(r *api.ClusterReport) string {
	for _, n := range r.Nodes {
		if n.Version > r.Version {
			return fmt.Sprintf("  the upgrade to cluster version %d is not finalized; see %s\n", n.Version, hintShowUpgrade)
		}
	}
	return ""
}
