package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
	"felix/core/pace"
)

// clusterPollInterval is the time between status requests while a command waits for the cluster.
const clusterPollInterval = 100 * time.Millisecond

func (a *app) clusterCommand() *cobra.Command {
	nodes := collectionCommand("nodes", "List or remove brokers", a.clusterNodesListCommand(),
		a.nodeCommand(rest.RemoveNode, "rm", "Remove a broker permanently, after moving its replicas to other brokers"))
	lanes := collectionCommand("lanes", "List the lanes, or show one lane",
		a.clusterLanesListCommand(), a.clusterLanesShowCommand())
	return parentCommand("cluster", "Manage the cluster",
		a.clusterStatusCommand(), nodes, lanes, a.clusterInviteCommand(),
		a.nodeCommand(rest.DrainNode, "drain",
			"Move leadership off a broker, and its replicas too if other brokers can take them"),
		a.nodeCommand(rest.UndrainNode, "undrain", "Return a drained broker to service"),
		a.moveLaneCommand(),
		a.pauseCommand(rest.PausePlacement, "pause",
			"Pause automatic replica and leader moves; moves in progress still complete"),
		a.pauseCommand(rest.ResumePlacement, "resume", "Resume automatic replica and leader moves after a pause"),
		a.replicationFactorCommand(), a.clusterRecoverCommand(), a.clusterDenyCommand(), a.rotateSecretCommand(),
		a.clusterInvitationsCommand(), a.clusterCACommand(), a.rotateCACommand(), a.clusterUpgradeCommand())
}

// pollAgain sleeps for clusterPollInterval, and then is like retryDuringOutage.
func (a *app) pollAgain(ctx context.Context, deadline time.Time, request func() error) error {
	if !pace.Sleep(ctx, clusterPollInterval) {
		return ctx.Err()
	}
	return a.retryDuringOutage(ctx, deadline, request)
}

func (a *app) clusterStatusCommand() *cobra.Command {
	var wait time.Duration
	var brokers int
	var failFast bool
	cmd := simpleCommand("status", "Show the health of all brokers and replicas", 0, func(cmd *cobra.Command, _ []string) error {
		end := time.Now().Add(wait)
		retryUntil := end
		if failFast {
			retryUntil = time.Time{}
		}
		var r api.ClusterReport
		fetch := func() (err error) {
			r, err = a.callAdmin(cmd, rest.GetCluster.At(), nil)
			return err
		}
		err := a.retryDuringOutage(cmd.Context(), retryUntil, fetch)
		isHealthy := func() bool { return r.Stable && len(r.Nodes) >= brokers }
		if err == nil && !isHealthy() && wait > 0 && a.interactive {
			fmt.Fprintf(a.stderr, "felix: waiting up to %v for a stable cluster with %s; the current status is:\n%s",
				wait, pluralize(max(brokers, len(r.Nodes)), "broker"), formatClusterStatus(&r))
		}
		for err == nil && !isHealthy() && time.Now().Before(end) {
			err = a.pollAgain(cmd.Context(), retryUntil, fetch)
		}
		err = a.printUnlessError(err, r, "%s", formatClusterStatus(&r))
		if err == nil && (wait > 0 || brokers > 0) && !isHealthy() {
			return &userError{
				exitFailure, "the cluster is not stable, or has too few brokers", "timed out after " + wait.String(),
				"`felix cluster lanes ls`",
			}
		}
		if err == nil && wait == 0 && len(r.Faults) > 0 {
			return &userError{
				exitFailure, "the cluster has " + pluralize(len(r.Faults), "fault"), replaceControlChars(r.Faults[0]),
				"run `felix doctor`",
			}
		}
		return err
	})
	cmd.Long = "Show the health of all brokers and replicas. Exits with 1 if it lists a fault. " +
		"With --wait, it exits\n" +
		"with 0 as soon as the cluster is stable. `felix doctor` also checks disks, subscribers and redundancy."
	cmd.Flags().IntVar(&brokers, "brokers", 0, "fail unless the cluster has at least this many brokers")
	cmd.Flags().DurationVar(&wait, "wait", 0,
		"wait until the cluster is healthy and nothing is moving, as needed between restarts; fail after this time")
	cmd.Flags().BoolVar(&failFast, "fail-fast", false, "with --wait: fail at once if the broker is starting or cannot be reached")
	return cmd
}

func formatClusterStatus(r *api.ClusterReport) string {
	if r.Cluster == "" {
		return r.Self + " is standalone; add a broker with `felix cluster invite`\n" + formatPendingUpgrade(r)
	}
	up, state := 0, "replicas or leaders are moving"
	for _, n := range r.Nodes {
		if n.UnreachableMillis == 0 {
			up++
		}
	}
	switch {
	case len(r.Faults) > 0:
		state = pluralize(len(r.Faults), "fault")
	case r.Stable && len(r.Nodes) < 3:
		state = "stable, but three brokers are needed to tolerate a failure"
	case r.Stable:
		state = "healthy"
	}
	text := fmt.Sprintf("cluster %s, seen from %s: %d of %s up, %s, %s\n",
		r.Cluster, r.Self, up, pluralize(len(r.Nodes), "broker"),
		pluralize(len(r.Lanes)-1, "lane"), state)
	for _, fault := range r.Faults {
		text += "  " + replaceControlChars(fault) + "\n"
	}
	if r.PlacementPaused {
		text += "  placement is paused, so lost replicas are not replaced; run `felix cluster resume`\n"
	}
	return text + formatReplicationFactor(r) + formatPendingUpgrade(r)
}

func (a *app) clusterNodesListCommand() *cobra.Command {
	return listCommand("List the brokers", func(cmd *cobra.Command, _ []string) error {
		r, err := a.callAdmin(cmd, rest.GetCluster.At(), nil)
		if err != nil {
			return err
		}
		return printSanitizedList(a, cmd, r.Nodes, "", "NODE STATE ZONE CLIENTS PEERS LEADERS REPLICAS NOTE",
			func(n api.NodeReport) []string {
				if n.UnreachableMillis > 0 {
					n.IneligibleReason = fmt.Sprint("unreachable for ",
						(time.Duration(n.UnreachableMillis) * time.Millisecond).Round(time.Second))
				}
				return []string{
					n.Name, n.State, n.Zone, n.ClientAddr, n.PeerAddr,
					fmt.Sprint(n.LeaderCount), fmt.Sprint(n.ReplicaCount), n.IneligibleReason,
				}
			})
	})
}

func (a *app) clusterLanesListCommand() *cobra.Command {
	return listCommand("List the lanes and their replicas", func(cmd *cobra.Command, _ []string) error {
		r, err := a.callAdmin(cmd, rest.GetCluster.At(), nil)
		if err != nil {
			return err
		}
		return printSanitizedList(a, cmd, r.Lanes, strings.TrimSpace(formatClusterStatus(&r)),
			"LANE HEALTH LEADER TERM COMMIT SHARDS REPLICAS",
			func(l api.LaneReport) []string {
				return []string{
					l.Name, formatLaneHealth(l), l.Leader, fmt.Sprint(l.Term), fmt.Sprint(l.CommitIndex),
					fmt.Sprint(l.Shards), formatReplicas(l.Replicas),
				}
			})
	})
}

func (a *app) clusterLanesShowCommand() *cobra.Command {
	run := func(cmd *cobra.Command, args []string) error {
		lane, err := a.callAdmin(cmd, rest.GetLane.At(args[0]), nil)
		return a.printUnlessError(err, lane, "lane %s: %s, led by %s, on %s\n%s",
			lane.Name, formatLaneHealth(lane.LaneReport), cmp.Or(lane.Leader, "no broker"),
			formatReplicas(lane.Replicas), formatLaneShards(lane.HostedShards))
	}
	return simpleCommand("show LANE", "Show a lane's replicas and shards", 1, run)
}

// formatReplicas lists the nodes of the replicas, with a status for each replica that is not an
// in-sync voter.
func formatReplicas(replicas []api.ReplicaReport) string {
	var all []string
	for _, c := range replicas {
		switch {
		case c.MissingRecords > 0:
			c.Node += fmt.Sprintf(" (%s, %s missing)", c.State, pluralize(int(c.MissingRecords), "record"))
		case c.State != api.ReplicaInSync:
			c.Node += " (" + c.State + ")"
		case c.Role != "voter":
			c.Node += " (" + c.Role + ")"
		}
		all = append(all, c.Node)
	}
	slices.Sort(all)
	return strings.Join(all, ", ")
}

func formatLaneShards(shards []api.LaneShard) (text string) {
	for _, s := range shards {
		text += "  " + s.Name
		if s.IntactBelowOffset != nil {
			text += fmt.Sprintf(": acknowledged records from offset %d on may be missing", *s.IntactBelowOffset)
		}
		if s.LosesGroupState {
			text += "; its consumer groups may lose positions and dead letters of any age"
		}
		text += "\n"
	}
	return text
}

const (
	dryRunFlagHelp = "show the planned changes without applying them"
	dryRunNotice   = "dry run: nothing was changed\n"
)

// confirmYesNo asks a yes/no question on the terminal. It returns false if ctx ends first.
func (a *app) confirmYesNo(ctx context.Context, question string) bool {
	fmt.Fprintf(a.stderr, "%s [y/N] ", question)
	input := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(a.stdin).ReadString('\n')
		input <- strings.ToLower(strings.TrimSpace(line))
	}()
	select {
	case line := <-input:
		return line == "y" || line == "yes"
	case <-ctx.Done():
		return false
	}
}

// recoveryTimeout covers the broker's limits for the preview and for the recovery.
const recoveryTimeout = 90 * time.Second

func (a *app) clusterRecoverCommand() *cobra.Command {
	var c api.RecoverRequest
	var yes bool
	cmd := simpleCommand("recover", "Recover from a permanent loss of quorum; acknowledged records may be lost", 0,
		func(cmd *cobra.Command, _ []string) error {
			var done api.CommandResult
			send := func(c api.RecoverRequest) (err error) {
				admin := a.newAdminClient(cmd, writeAccess)
				admin.client.Timeout = recoveryTimeout
				done, err = admin.call(cmd.Context(), rest.RecoverCluster.At(), c)
				return err
			}
			if !c.DryRun && !yes {
				if !a.interactive {
					return usageError(cmd,
						"recovery may lose records; without a terminal, review it with --dry-run, then pass --yes")
				}
				if err := send(api.RecoverRequest{LostNodes: c.LostNodes, DryRun: true}); err != nil {
					return err
				}
				question := formatRecoveryResult(&done) + "The lost brokers must never run again. Continue?"
				if !a.confirmYesNo(cmd.Context(), question) {
					return errors.New("nothing was changed")
				}
			}
			err := send(c)
			last := "the lost brokers are denylisted; add new brokers with `felix cluster invite`\n"
			if c.DryRun {
				last = dryRunNotice
			}
			return a.printUnlessError(err, done, "%s%s", formatRecoveryResult(&done), last)
		})
	cmd.Flags().StringSliceVar(&c.LostNodes, "lost", nil, "comma-separated names of the permanently lost brokers")
	cmd.Flags().BoolVar(&c.DryRun, "dry-run", false, dryRunFlagHelp)
	cmd.Flags().BoolVar(&yes, "yes", false, "skip the confirmation prompt")
	return cmd
}

// formatRecoveryResult describes the surviving replicas of each lane and the data that recovery may
// lose.
func formatRecoveryResult(done *api.CommandResult) (text string) {
	for _, lane := range done.Lanes {
		text += "lane " + lane.Name + ":"
		for _, c := range lane.Replicas {
			if c.State != api.ReplicaUnreachable {
				text += fmt.Sprintf(" %s has %d entries (%s);", c.Node, c.LastEntry, c.State)
			}
			if c.Node == lane.SourceNode && c.MissingRecords > 0 {
				text += fmt.Sprintf(" %d older records are lost unless another survivor has them;", c.MissingRecords)
			}
		}
		if lane.SourceNode == "" {
			text += " no replica is left, so the lane restarts empty at unused offsets\n"
		} else {
			text += " the lane continues from the replica on " + lane.SourceNode + "\n"
		}
		text += formatLaneShards(lane.HostedShards)
	}
	text += formatTornTransactions(done)
	if done.PausesRetention {
		text += "the catalog may lose its last changes, so the recovery pauses retention and compaction by key; " +
			checkRetentionAdvice + "\n"
	}
	if done.EndedTimeline != "" {
		text += "the recovery ends timeline " + done.EndedTimeline + " in the object store; " +
			"its restore points and tiered objects stay until you run `felix bucket release`\n"
	}
	return text + done.Description + "\n"
}

// formatTornTransactions describes the transactions of which a recovery may keep only a part.
func formatTornTransactions(done *api.CommandResult) string {
	var text strings.Builder
	for _, t := range done.Transactions {
		numbers := fmt.Sprint("transaction ", t.First)
		if t.Last != t.First {
			numbers = fmt.Sprintf("transactions %d to %d", t.First, t.Last)
		}
		owner := fmt.Sprintf("%q in %s/%s", t.ID, t.Tenant, t.Namespace)
		switch {
		case t.ID == "":
			owner = "unknown producers"
		case t.Native:
			owner = "the Go client " + owner
		}
		if t.Principal != "" {
			owner += fmt.Sprintf(" (%q)", t.Principal)
		}
		fmt.Fprintf(&text, "%s of %s may be kept only in part\n", numbers, owner)
		for _, p := range t.Participants {
			fmt.Fprintf(&text, "  %s\n", p)
		}
	}
	if done.TransactionsNotice != "" {
		fmt.Fprintln(&text, done.TransactionsNotice)
	}
	return text.String()
}

func (a *app) clusterInviteCommand() *cobra.Command {
	var auto, noWait bool
	cmd := simpleCommand("invite [FILE]", "Write a single-use join token (default felix.join) and wait for the new broker", 0,
		func(cmd *cobra.Command, args []string) error {
			if !auto && (noWait || !a.interactive) {
				return usageError(cmd, "cannot prompt to approve the new broker; pass --auto to admit any broker with the token")
			}
			file := append(args, "felix.join")[0]
			// Create the temporary file first, so that an unwritable path does not bootstrap a
			// cluster in vain. The file has mode 0600 and is renamed into place when it is
			// complete.
			draft, err := os.CreateTemp(filepath.Dir(file), ".felix-join-")
			if err != nil {
				return usageError(cmd, fmt.Sprintf("cannot write %s (%v); choose another file", file, errors.Unwrap(err)))
			}
			defer os.Remove(draft.Name())
			defer draft.Close()
			request := api.InvitationRequest{AutoApprove: auto}
			invitation, err := a.callAdmin(cmd, rest.CreateInvitation.At(), request)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintln(draft, invitation.Token)
			if err == nil {
				err = os.Rename(draft.Name(), file)
			}
			invitation.Token = ""
			text := formatJoinInstructions(file, invitation.Addr)
			if err == nil && isLoopbackAddr(invitation.Addr) {
				fmt.Fprintf(a.stderr, loopbackInvitationWarning, invitation.Addr, a.fetchClientPort(cmd))
			}
			if left := time.Until(invitation.Expires); err == nil && left < 55*time.Minute {
				fmt.Fprintf(a.stderr, "warning: the token expires with your credential, in %v\n", left.Round(time.Second))
			}
			if noWait || err != nil {
				return a.printUnlessError(err, invitation, "%s", text)
			}
			fmt.Fprint(a.stderr, text)
			err = a.awaitBrokerJoin(cmd, &invitation)
			return a.printUnlessError(err, invitation,
				"%s has joined; `felix cluster status` shows when its replicas are in sync\n",
				invitation.JoinerName)
		})
	cmd.Flags().BoolVar(&auto, "auto", false, "admit the first broker that presents the token, without a prompt")
	cmd.Flags().BoolVar(&noWait, "no-wait", false, "with --auto: exit after writing the token")
	return cmd
}

// loopbackInvitationWarning is formatted with the broker's peer address and its client port. It is
// not an error, because a cluster on one machine uses loopback addresses.
const loopbackInvitationWarning = `warning: the invitation names the loopback address %s, which other machines cannot reach.
To add a broker on another machine, restart this broker with the additional flags

    --listen 0.0.0.0:%s --advertise HOST

where HOST is this machine's name or IP address. Remove any loopback address from peer_listen and
peer_advertise, and then run this command again. Clients will need an API key (felix key create).

`

// isLoopbackAddr reports whether only the broker's own machine can reach addr, a host:port.
func isLoopbackAddr(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}

// fetchClientPort returns the broker's client port, or the placeholder PORT if it is unknown.
func (a *app) fetchClientPort(cmd *cobra.Command) string {
	r, _ := a.callAdmin(cmd, rest.GetCluster.At(), nil) // after an error, the report has no nodes
	for _, n := range r.Nodes {
		_, port, err := net.SplitHostPort(n.ClientAddr)
		if n.Name == r.Self && err == nil {
			return port
		}
	}
	return "PORT"
}

// formatJoinInstructions explains how to start a broker with the token in file. peerAddr is the
// address that the token names.
func formatJoinInstructions(file, peerAddr string) string {
	text := fmt.Sprintf("%s lets one broker join at %s within an hour. ", file, peerAddr)
	if isLoopbackAddr(peerAddr) {
		return text + "On this machine, run\n\n" +
			"    felixd --join " + file + " --data DIR --listen 127.0.0.1:PORT --admin 127.0.0.1:ADMIN_PORT\n\n"
	}
	return text + "Copy it to the new machine and run\n\n" +
		"    felixd --join " + file + " --listen 0.0.0.0:5000 --advertise HOST\n\n"
}

// awaitBrokerJoin polls the invitation until a broker has joined or the invitation is declined or
// expires. It prompts the user to approve a pending join request.
func (a *app) awaitBrokerJoin(cmd *cobra.Command, v *api.Invitation) error {
	lastError := ""
	for v.State != api.InvitationJoined {
		target, body := rest.GetInvitation.At(v.ID).Target, any(nil)
		switch {
		case v.State == api.InvitationDeclined:
			return &userError{
				exitFailure, v.JoinerName + " was not admitted", "the invitation was declined",
				"get a new token with `felix cluster invite`",
			}
		case v.State == api.InvitationRevoked:
			return &userError{
				exitFailure, "no broker has joined", replaceControlChars(v.Error), "get a new token with `felix cluster invite`",
			}
		case v.State == api.InvitationExpired:
			return &userError{
				exitFailure, "no broker has joined", "the token has expired", "get a new token with `felix cluster invite`",
			}
		case v.State == api.InvitationPending:
			target, body = rest.DecideInvitation.At(v.ID).Target, api.InvitationRequest{State: api.InvitationDeclined}
			if a.confirmYesNo(cmd.Context(), fmt.Sprintf("%s at %s wants to join with the key\n%s\n"+
				"Check that the new broker prints the same key. It will receive every record and secret. Admit it?",
				v.JoinerName, v.JoinerAddr, v.JoinerKeyFingerprint)) {
				body = api.InvitationRequest{State: api.InvitationAccepted}
			}
		case v.Error != lastError:
			lastError = v.Error
			fmt.Fprintf(a.stderr, "%s cannot join yet: %s\n", v.JoinerName, replaceControlChars(lastError))
		}
		err := a.pollAgain(cmd.Context(), time.Now().Add(maxOutage), func() error {
			c := a.newAdminClient(cmd, body != nil)
			_, err := c.send(cmd.Context(), target, body, v) // A decision is idempotent.
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (a *app) clusterDenyCommand() *cobra.Command {
	var remove bool
	cmd := simpleCommand("deny SUBJECT",
		"Deny a subject, such as key:NAME, on one broker until that broker stops; needs no quorum", 1,
		func(cmd *cobra.Command, args []string) error {
			body := api.LocalDenyRequest{Tenant: a.tenant, Subject: args[0], Denied: !remove}
			text := "denied on this broker until it stops"
			if remove {
				text = "no longer denied on this broker"
			}
			result, err := a.callAdmin(cmd, rest.ChangeLocalDenylist.At(), body)
			if result.UnknownKey {
				text += fmt.Sprintf("\nwarning: this broker knows no %s in tenant %s; check the name",
					args[0], a.tenant)
			}
			return a.printUnlessError(err, result, "%s is %s\n", args[0], text)
		})
	cmd.Flags().BoolVar(&remove, "remove", false, "remove the subject from this broker's denylist")
	return cmd
}

// formatLaneHealth returns the health of a lane as one word, with a suffix if the lane is retiring.
func formatLaneHealth(lane api.LaneReport) string {
	if lane.Retiring {
		return lane.Health + ",retiring"
	}
	return lane.Health
}
