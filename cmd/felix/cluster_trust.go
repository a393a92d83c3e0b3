package main

import (
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
)

// This file contains the commands that list and remove invitations, and that rotate the cluster's CA.

func (a *app) clusterInvitationsCommand() *cobra.Command {
	list := listCommand("List the invitations of all brokers", func(cmd *cobra.Command, _ []string) error {
		list, err := a.callAdmin(cmd, rest.ListInvitations.At(), nil)
		if err != nil {
			return err
		}
		for _, name := range list.Unreachable {
			fmt.Fprintf(a.stderr, "warning: %s is unreachable, so its invitations are not listed\n", name)
		}
		return printSanitizedList(a, cmd, list.Items, "no invitations; create one with `felix cluster invite`",
			"ID STATE BROKER CREATOR TENANT EXPIRES JOINER NOTE", func(v api.Invitation) []string {
				return []string{
					v.ID, string(v.State), v.Broker, v.Creator, v.CreatorTenant, v.Expires.Format(time.RFC3339),
					v.JoinerName, v.Error,
				}
			})
	})
	remove := simpleCommand("rm ID", "Remove an invitation, so that no broker can join with its token", 1,
		func(cmd *cobra.Command, args []string) error {
			v, err := a.callAdmin(cmd, rest.RevokeInvitation.At(args[0]), nil)
			return a.printUnlessError(err, v, "invitation %s is %s\n", v.ID, v.State)
		})
	return collectionCommand("invitations", "List or remove invitations", list, remove)
}

func (a *app) clusterCACommand() *cobra.Command {
	return simpleCommand("ca", "Show the cluster's certificate authority and the progress of its rotation", 0,
		func(cmd *cobra.Command, _ []string) error {
			status, err := a.callAdmin(cmd, rest.GetCA.At(), nil)
			return a.printUnlessError(err, status, "%s", formatCAStatus(&status))
		})
}

func formatCAStatus(status *api.CAStatus) string {
	text := fmt.Sprintf("CA %s, valid until %s\n", status.Fingerprint, status.Expires.Format(time.DateOnly))
	if status.Phase != api.CAPhaseDone {
		text = "rotating to " + text + formatCARotationPhase(status)
	}
	if len(status.KnownToRemoved) > 0 {
		text += "removed brokers may have its key (" + strings.Join(status.KnownToRemoved, ", ") +
			"); replace it with `felix cluster rotate-ca`\n"
	}
	return text
}

// formatCARotationPhase describes the current phase of a rotation and the brokers that it waits for.
func formatCARotationPhase(status *api.CAStatus) string {
	text := "phase " + status.Phase + "\n"
	for _, awaited := range status.WaitingFor {
		text += "  waiting for " + strings.TrimSuffix(awaited.Name+": "+awaited.Obstacle, ": ") + "\n"
	}
	return text
}

// caRotatedNotice lists the steps that a rotation leaves to the operator.
const caRotatedNotice = `The brokers no longer trust the old CA. Clients that use tls/cert.pem still do, so give them
the new file from any broker. If the old key may have leaked, also run
` + "`felix cluster rotate-secret --leaked`" + ` and replace cluster_secret_file, if you use one.
`

func (a *app) rotateCACommand() *cobra.Command {
	var wait time.Duration
	cmd := simpleCommand("rotate-ca", "Replace the cluster's certificate authority without downtime", 0,
		func(cmd *cobra.Command, _ []string) error {
			status, err := a.callAdmin(cmd, rest.RotateCA.At(), nil)
			var lastProgress string
			for end := time.Now().Add(wait); err == nil && status.Phase != api.CAPhaseDone && time.Now().Before(end); {
				if progress := formatCARotationPhase(&status); progress != lastProgress {
					fmt.Fprint(a.stderr, progress)
					lastProgress = progress
				}
				err = a.pollAgain(cmd.Context(), end, func() (err error) {
					status, err = a.callAdmin(cmd, rest.GetCA.At(), nil)
					return err
				})
			}
			if status.Phase == api.CAPhaseDone {
				return a.printUnlessError(err, status, "%s%s", formatCAStatus(&status), caRotatedNotice)
			}
			err = a.printUnlessError(err, status, "%s", formatCAStatus(&status))
			if err == nil && wait > 0 {
				return &userError{
					exitFailure, "the rotation has not finished, and continues in the background",
					"timed out after " + wait.String(), "`felix cluster ca`",
				}
			}
			return err
		})
	cmd.Flags().DurationVar(&wait, "wait", time.Minute, "how long to wait for the end of the rotation; 0 only starts it")
	return cmd
}
