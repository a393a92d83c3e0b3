package main

import (
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"felix/broker/api"
)

func (a *app) replicationFactorCommand() *cobra.Command {
	c := api.ClusterCommand{Verb: "replication-factor"}
	cmd := simpleCommand("replication-factor FACTOR",
		"Set the number of replicas of every lane: 3 tolerates one failed broker, and 5 tolerates two", 1,
		func(cmd *cobra.Command, args []string) (err error) {
			c.ReplicationFactor, err = strconv.Atoi(args[0])
			if err != nil {
				return usageError(cmd, fmt.Sprintf("invalid replication factor %q; use 3 or 5", args[0]))
			}
			return a.runClusterCommand(cmd, c)
		})
	cmd.Flags().BoolVar(&c.DryRun, "dry-run", false, dryRunFlagHelp)
	return cmd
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
