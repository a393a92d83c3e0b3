package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
)

// clusterPoll is how often a command that waits asks again.
const clusterPoll = 100 * time.Millisecond

func (a *app) clusterCommand() *cobra.Command {
	return group("cluster", "Look after the brokers as a whole",
		a.clusterStatusCommand(), a.nodesCommand(), a.lanesCommand(), a.inviteCommand(),
		a.changeCommand("drain NODE", "Have a broker lead nothing, and its copies go where there are others for them"),
		a.changeCommand("undrain NODE", "Have a broker take part again"),
		a.changeCommand("remove NODE", "Take a broker out for good, once its copies are elsewhere"),
		a.changeCommand("move LANE NODE", "Have a broker lead a lane, with all its shards"),
		a.changeCommand("pause", "Begin no moves but those that are asked for; what has begun is finished"),
		a.changeCommand("resume", "Let copies and leaders be restored and spread again"),
		a.recoverCommand(), a.localBarCommand(), a.rotateSecretCommand())
}

func (a *app) clusterReport(cmd *cobra.Command) (r api.ClusterReport, err error) {
	err = a.askAdmin(cmd, http.MethodGet, "/v1/cluster", nil, &r)
	return r, err
}

func pollAgain(ctx context.Context) error {
	select {
	case <-time.After(clusterPoll):
	case <-ctx.Done():
	}
	return ctx.Err()
}

func (a *app) clusterStatusCommand() *cobra.Command {
	var wait time.Duration
	var brokers int
	cmd := verb("status", "Say whether all brokers and copies are there", 0, func(cmd *cobra.Command, _ []string) error {
		r, err := a.clusterReport(cmd)
		well := func() bool { return r.Stable && len(r.Nodes) >= brokers }
		for end := time.Now().Add(wait); err == nil && !well() && time.Now().Before(end); {
			if err = pollAgain(cmd.Context()); err == nil {
				r, err = a.clusterReport(cmd)
			}
		}
		if err = a.report(err, r, "%s", statusText(&r)); err == nil && (wait > 0 || brokers > 0) && !well() {
			return &problem{
				exitFailure, "the cluster is not at rest with all its brokers", "it was waited for " + wait.String(),
				"`felix cluster lanes`",
			}
		}
		return err
	})
	cmd.Flags().IntVar(&brokers, "brokers", 0, "all is well only with at least so many")
	cmd.Flags().DurationVar(&wait, "wait", 0, "wait so long for all to be well and nothing to move, and fail if it is not")
	return cmd
}

func statusText(r *api.ClusterReport) string {
	if r.Cluster == "" {
		return r.Self + " is alone; `felix cluster invite` lets another broker join\n"
	}
	up, state := 0, "copies or leaders are on their way"
	for _, n := range r.Nodes {
		if n.UnreachableMillis == 0 {
			up++
		}
	}
	switch {
	case len(r.Faults) > 0:
		state = count(len(r.Faults), "trouble")
	case r.Stable && len(r.Nodes) < 3:
		state = "at rest; it bears the loss of a broker once there are three"
	case r.Stable:
		state = "all is well"
	}
	text := fmt.Sprintf("cluster %s, seen from %s: %d of %s up, %s, %s\n",
		r.Cluster, r.Self, up, count(len(r.Nodes), "broker"),
		count(len(r.Lanes)-1, "lane"), state)
	for _, trouble := range r.Faults {
		text += "  " + oneLine(trouble) + "\n"
	}
	if r.Paused {
		text += "  placement is paused, so lost copies are not restored; `felix cluster resume`\n"
	}
	return text
}

func (a *app) nodesCommand() *cobra.Command {
	cmd := listVerb("List the brokers", func(cmd *cobra.Command, _ []string) error {
		r, err := a.clusterReport(cmd)
		if err != nil {
			return err
		}
		return printRows(a, cmd, r.Nodes, "", "NODE STATE ZONE CLIENTS PEERS LEADS COPIES NOTE",
			func(n api.NodeReport) []string {
				if n.UnreachableMillis > 0 {
					n.Note = fmt.Sprint("away for ", (time.Duration(n.UnreachableMillis) * time.Millisecond).Round(time.Second))
				}
				return []string{
					n.Name, n.State, n.Zone, n.ClientAddr, n.PeerAddr, fmt.Sprint(n.LeaderCount), fmt.Sprint(n.ReplicaCount), n.Note,
				}
			})
	})
	cmd.Use, cmd.Aliases = "nodes", nil
	return cmd
}

func (a *app) lanesCommand() *cobra.Command {
	cmd := verb("lanes [LANE]", "List the lanes with their copies, or the shards of one", 0,
		func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				var lane api.LaneDetail
				err := a.askAdmin(cmd, http.MethodGet, "/v1/cluster/lanes/"+url.PathEscape(args[0]), nil, &lane)
				return a.report(err, lane, "lane %s: %s, led by %s, on %s\n%s", lane.Name, lane.Health,
					cmp.Or(lane.Leader, "nobody"), copiesText(lane.Replicas), shardsText(lane.HostedShards))
			}
			r, err := a.clusterReport(cmd)
			if err != nil {
				return err
			}
			return printRows(a, cmd, r.Lanes, strings.TrimSpace(statusText(&r)), "LANE HEALTH LEADER TERM COMMIT SHARDS COPIES",
				func(l api.LaneReport) []string {
					return []string{
						l.Name, l.Health, l.Leader, fmt.Sprint(l.Term), fmt.Sprint(l.Commit), fmt.Sprint(l.Shards), copiesText(l.Replicas),
					}
				})
		})
	cmd.Flags().Bool("no-headers", false, "leave the heading out")
	return cmd
}

func copiesText(copies []api.ReplicaReport) string {
	var all []string
	for _, c := range copies {
		switch {
		case c.MissingRecords > 0:
			c.Node += fmt.Sprintf(" (%s, %s to go)", c.State, count(int(c.MissingRecords), "record"))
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

func shardsText(shards []api.LaneShard) (text string) {
	for _, s := range shards {
		if text += "  " + s.Name; s.IntactBelow != nil {
			text += fmt.Sprintf(": what was acknowledged from offset %d on may be missing", *s.IntactBelow)
		}
		text += "\n"
	}
	return text
}

const (
	dryRunHelp = "say what would be done, and change nothing"
	dryRunText = "dry run: nothing was changed\n"
)

// changeCommand is one that placement carries out. Its last argument is a node.
func (a *app) changeCommand(use, short string) *cobra.Command {
	words := strings.Fields(use)
	c := api.ClusterCommand{Verb: words[0]}
	cmd := verb(use, short, len(words)-1, func(cmd *cobra.Command, args []string) (err error) {
		if len(args) > 0 {
			c.Node = args[len(args)-1]
		}
		if len(args) > 1 {
			if c.Lane, err = strconv.ParseUint(args[0], 10, 64); err != nil {
				return usage(cmd, fmt.Sprintf("the lane is %q; give its number, as `felix cluster lanes` lists it", args[0]))
			}
		}
		var done api.CommandResult
		err = a.askAdmin(cmd, http.MethodPost, "/v1/cluster/commands", c, &done)
		text := cmp.Or(done.Step, "it is so already") + "\n"
		if c.Verb == "move" && len(done.Lanes) > 0 {
			text += shardsText(done.Lanes[0].HostedShards)
		} else if len(done.Lanes) > 0 {
			text += fmt.Sprintf("it has copies of %s\n", count(len(done.Lanes), "lane"))
		}
		if c.DryRun {
			text += dryRunText
		} else if len(done.Lanes) > 0 {
			text += "`felix cluster status --wait 10m` returns when it is done\n"
		}
		return a.report(err, done, "%s", text)
	})
	cmd.Flags().BoolVar(&c.DryRun, "dry-run", false, dryRunHelp)
	return cmd
}

// agrees asks a question on the terminal.
func (a *app) agrees(ctx context.Context, question string) bool {
	fmt.Fprintf(a.stderr, "%s [y/N] ", question)
	answer := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(a.stdin).ReadString('\n')
		answer <- strings.ToLower(strings.TrimSpace(line))
	}()
	select {
	case line := <-answer:
		return line == "y" || line == "yes"
	case <-ctx.Done():
		return false
	}
}

func (a *app) recoverCommand() *cobra.Command {
	var c api.ClusterCommand
	var yes bool
	cmd := verb("recover", "Go on without a majority that is gone for good; acknowledged records may be lost", 0,
		func(cmd *cobra.Command, _ []string) error {
			var done api.CommandResult
			ask := func(c api.ClusterCommand) error {
				return a.askAdmin(cmd, http.MethodPost, "/v1/cluster/recover", c, &done)
			}
			if !c.DryRun && !yes {
				if !a.terminal {
					return usage(cmd, "records may be lost, and there is no terminal to ask on; give --dry-run to look, then --yes")
				}
				if err := ask(api.ClusterCommand{Lost: c.Lost, DryRun: true}); err != nil {
					return err
				}
				if !a.agrees(cmd.Context(), recoveryText(&done)+"They must never run again. Go on?") {
					return errors.New("nothing was changed")
				}
			}
			err, last := ask(c), "the lost brokers are barred; `felix cluster invite` lets new ones join\n"
			if c.DryRun {
				last = dryRunText
			}
			return a.report(err, done, "%s%s", recoveryText(&done), last)
		})
	cmd.Flags().StringSliceVar(&c.Lost, "lost", nil, "the brokers that are gone, with commas between them")
	cmd.Flags().BoolVar(&c.DryRun, "dry-run", false, dryRunHelp)
	cmd.Flags().BoolVar(&yes, "yes", false, "do not ask")
	return cmd
}

func recoveryText(done *api.CommandResult) (text string) {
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
			text += " no copy is left, so it begins empty, at offsets that were never used\n"
		} else {
			text += " it goes on with what " + lane.SourceNode + " has\n"
		}
		text += shardsText(lane.HostedShards)
	}
	return text + done.Step + "\n"
}

func (a *app) inviteCommand() *cobra.Command {
	var auto, noWait bool
	cmd := verb("invite [FILE]", "Write a token with which one broker can join, to felix.join, and wait for it", 0,
		func(cmd *cobra.Command, args []string) error {
			if !auto && (noWait || !a.terminal) {
				return usage(cmd, "nobody can be asked when the broker comes; give --auto to let in whoever has the token")
			}
			file := append(args, "felix.join")[0]
			// Written whole, for this user only, and before a cluster is founded for nothing.
			draft, err := os.CreateTemp(filepath.Dir(file), ".felix-join-")
			if err != nil {
				return usage(cmd, fmt.Sprintf("%s cannot be written (%v); give another file", file, errors.Unwrap(err)))
			}
			defer os.Remove(draft.Name())
			defer draft.Close()
			var made api.Invitation
			if err := a.askAdmin(cmd, http.MethodPost, invitations, api.InvitationRequest{Auto: auto}, &made); err != nil {
				return err
			}
			if _, err = fmt.Fprintln(draft, made.Token); err == nil {
				err = os.Rename(draft.Name(), file)
			}
			made.Token = ""
			text := fmt.Sprintf("%s lets one broker join at %s, for an hour. Copy it there, and start\n\n"+
				"    felixd --join %[1]s\n\n",
				file, made.Addr)
			if noWait || err != nil {
				return a.report(err, made, "%s", text)
			}
			fmt.Fprint(a.stderr, text)
			err = a.awaitJoin(cmd, &made)
			return a.report(err, made, "%s has joined; `felix cluster status` says when it has its copies\n", made.Name)
		})
	cmd.Flags().BoolVar(&auto, "auto", false, "let in whoever shows the token first, without asking")
	cmd.Flags().BoolVar(&noWait, "no-wait", false, "with --auto: end when the token is written")
	return cmd
}

const invitations = "/v1/cluster/invitations"

// awaitJoin follows an invitation to its end.
func (a *app) awaitJoin(cmd *cobra.Command, v *api.Invitation) error {
	path, trouble := invitations+"/"+v.ID, ""
	for v.State != api.InvitationJoined {
		method, body := http.MethodGet, any(nil)
		switch {
		case v.State == api.InvitationDeclined:
			return &problem{
				exitFailure, v.Name + " was not let in", "the token is void", "`felix cluster invite` for another one",
			}
		case time.Now().After(v.Expires):
			return &problem{
				exitFailure, "no broker has joined", "the token has expired", "`felix cluster invite` for another one",
			}
		case v.State == api.InvitationPending:
			method, body = http.MethodPatch, api.InvitationRequest{State: api.InvitationDeclined}
			if a.agrees(cmd.Context(), fmt.Sprintf("%s at %s wants to join, with the key\n%s, which it prints, too.\n"+
				"It gets every record and secret. Let it in?", v.Name, v.From, v.Key)) {
				body = api.InvitationRequest{State: api.InvitationAccepted}
			}
		case v.Error != trouble:
			trouble = v.Error
			fmt.Fprintf(a.stderr, "%s is not let in yet: %s\n", v.Name, oneLine(trouble))
		}
		if err := cmp.Or(pollAgain(cmd.Context()), a.askAdmin(cmd, method, path, body, v)); err != nil {
			return err
		}
	}
	return nil
}

func (a *app) localBarCommand() *cobra.Command {
	var lift bool
	cmd := verb("deny SUBJECT", "Deny a subject (key:NAME) on this broker until it stops; needs no quorum", 1,
		func(cmd *cobra.Command, args []string) error {
			body, text := api.LocalDenyRequest{Tenant: a.tenant, Subject: args[0], Denied: !lift}, "until it stops"
			if lift {
				text = "no longer"
			}
			var result api.LocalDenyResult
			err := a.askAdmin(cmd, http.MethodPost, "/v1/cluster/local-denylist", body, &result)
			if result.UnknownKey {
				text += fmt.Sprintf("\nwarning: this broker knows no %s in tenant %s; check the name",
					args[0], a.tenant)
			}
			return a.report(err, result, "%s is denied on this broker %s\n", args[0], text)
		})
	cmd.Flags().BoolVar(&lift, "remove", false, "remove the subject from this broker's denylist")
	return cmd
}
