package main

import (
	"cmp"
	"fmt"
	"net/url"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
)

// A placementRequest asks the cluster to change its membership, or the placement of replicas and leaders.
type placementRequest struct {
	target rest.Target
	body   any
}

// placementCommand returns a command that sends the request that parse makes of its arguments. use is the command's
// usage line, such as "move LANE NODE".
func (a *app) placementCommand(use, short string, parse func(args []string) (placementRequest, error)) *cobra.Command {
	var dryRun bool
	cmd := simpleCommand(use, short, strings.Count(use, " "), func(cmd *cobra.Command, args []string) error {
		request, err := parse(args)
		if err != nil {
			return usageError(cmd, err.Error())
		}
		var done api.CommandResult
		target := request.target.With(url.Values{"dry_run": {strconv.FormatBool(dryRun)}})
		_, err = a.newAdminClient(cmd, writeAccess).send(cmd.Context(), target, request.body, &done)
		text := cmp.Or(done.Description, "no change is needed") + "\n"
		switch {
		case len(done.Lanes) == 0:
		case cmd.Name() == "move":
			text += formatLaneShards(done.Lanes[0].HostedShards)
		case strings.HasSuffix(use, "NODE"):
			text += fmt.Sprintf("the broker has replicas of %s\n", pluralize(len(done.Lanes), "lane"))
		}
		if dryRun {
			text += dryRunNotice
		} else if len(done.Lanes) > 0 {
			text += "to wait for completion, run `felix cluster status --wait 10m`\n"
		}
		return a.printUnlessError(err, done, "%s", text)
	})
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, dryRunFlagHelp)
	return cmd
}

// nodeCommand returns the command drain, undrain or rm.
func (a *app) nodeCommand(operation rest.Operation[rest.None, api.NodeResult], name, short string) *cobra.Command {
	return a.placementCommand(name+" NODE", short, func(args []string) (placementRequest, error) {
		return placementRequest{target: operation.At(args[0]).Target}, nil
	})
}

// pauseCommand returns the command pause or resume.
func (a *app) pauseCommand(operation rest.Operation[rest.None, api.PlacementState], name, short string) *cobra.Command {
	return a.placementCommand(name, short, func([]string) (placementRequest, error) {
		return placementRequest{target: operation.At().Target}, nil
	})
}

func (a *app) moveLaneCommand() *cobra.Command {
	const short = "Transfer leadership of a lane and all its shards to a broker"
	return a.placementCommand("move LANE NODE", short, func(args []string) (placementRequest, error) {
		lane, err := strconv.ParseUint(args[0], 10, 64)
		if err != nil {
			return placementRequest{}, fmt.Errorf("invalid lane %q; use a lane number from `felix cluster lanes ls`",
				args[0])
		}
		return placementRequest{rest.MoveLane.At(fmt.Sprint(lane)).Target, api.LaneMoveRequest{Node: args[1]}}, nil
	})
}

func (a *app) replicationFactorCommand() *cobra.Command {
	const short = "Set the number of replicas of every lane: 3 tolerates one failed broker, and 5 tolerates two"
	return a.placementCommand("replication-factor FACTOR", short, func(args []string) (placementRequest, error) {
		factor, err := strconv.Atoi(args[0])
		if err != nil {
			return placementRequest{}, fmt.Errorf("invalid replication factor %q; use 3 or 5", args[0])
		}
		return placementRequest{
			target: rest.SetReplicationFactor.At().Target,
			body:   api.ReplicationFactorRequest{ReplicationFactor: factor},
		}, nil
	})
}

// formatReplicationFactor returns a line for the cluster status, or "" if the cluster has the default
// replication factor.
func formatReplicationFactor(r *api.ClusterReport) string {
	if r.ReplicationFactor <= 3 {
		return ""
	}
	text := fmt.Sprintf("  the replication factor is %d", r.ReplicationFactor)
	if len(r.Nodes) < r.ReplicationFactor {
		text += fmt.Sprintf(", but it takes effect only with %d brokers; add brokers with `felix cluster invite`",
			r.ReplicationFactor)
	}
	return text + "\n"
}
