package main

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
)

func (a *app) shardCommand() *cobra.Command {
	moves := collectionCommand("moves", "List the moves of shards", a.shardMovesListCommand())
	cmd := parentCommand("shard", "Show where shards are, and move them to other cores or brokers",
		a.shardListCommand(), a.shardMoveCommand(), moves, a.shardCancelCommand())
	cmd.Aliases = []string{"shards"}
	return cmd
}

func (a *app) shardListCommand() *cobra.Command {
	cmd := simpleCommand("ls [NAME]", "List the shards of the namespace, or of one stream or cache, with their lanes", 0,
		func(cmd *cobra.Command, args []string) error {
			all, err := a.listAdmin(cmd, rest.ListAssignments.At())
			if err != nil {
				return err
			}
			all = slices.DeleteFunc(all, func(s api.Assignment) bool {
				return s.TenantID != a.tenant || s.Namespace != a.namespace || len(args) > 0 && s.Stream != args[0]
			})
			return printSanitizedList(a, cmd, all, "No shards match. List the streams: `felix stream ls`",
				"NAME KIND SHARD LANE CORE LEADER REPLICAS STATE", func(s api.Assignment) []string {
					return []string{
						s.Stream, s.Kind, fmt.Sprint(s.Shard), formatIfSet(s.Lane), formatIfSet(s.Core),
						s.Leader, strings.Join(s.Replicas, ","), s.State,
					}
				})
		})
	addNoHeadersFlag(cmd)
	return cmd
}

// formatIfSet formats the value that p points to, and returns "" if p is nil.
func formatIfSet[T any](p *T) string {
	if p == nil {
		return ""
	}
	return fmt.Sprint(*p)
}

// newMoveRequest returns a request for the shard that the arguments NAME and SHARD select.
func (a *app) newMoveRequest(cmd *cobra.Command, args []string, isCache bool) (api.MoveRequest, error) {
	request := api.MoveRequest{TenantID: a.tenant, Namespace: a.namespace, Stream: args[0], Kind: "stream"}
	if isCache {
		request.Kind = "cache"
	}
	index, err := strconv.ParseUint(args[1], 10, 32)
	if err != nil {
		return request, usageError(cmd, fmt.Sprintf("invalid shard %q; use a number, starting at 0", args[1]))
	}
	request.Shard = uint32(index)
	return request, nil
}

func (a *app) shardMoveCommand() *cobra.Command {
	var (
		node                    string
		lane                    uint64
		core                    uint32
		isCache, dryRun, noWait bool
	)
	cmd := simpleCommand("move NAME SHARD", "Move a shard to another broker, core or lane", 2,
		func(cmd *cobra.Command, args []string) error {
			request, err := a.newMoveRequest(cmd, args, isCache)
			if err != nil {
				return err
			}
			request.Destination, request.DryRun = node, dryRun
			hasLane, hasCore := cmd.Flags().Changed("lane"), cmd.Flags().Changed("core")
			switch {
			case node != "" && hasCore || hasLane == (node != "" || hasCore):
				return usageError(cmd, "specify exactly one of --to, --core and --lane")
			case hasLane:
				request.Lane = &lane
			case hasCore:
				request.Core = &core
			}
			if !dryRun && !skipsConfirmation(cmd) {
				if err := a.confirmMove(cmd, request); err != nil {
					return err
				}
			}
			result, err := a.callAdmin(cmd, rest.MoveShard.At(), request)
			if err != nil {
				return err
			}
			switch {
			case result.Move == nil:
				return a.printDataOrText(result, "%s\n", result.Description)
			case dryRun:
				return a.printDataOrText(result, "%s%s", formatMovePlan(result.Move), dryRunNotice)
			case noWait:
				return a.printDataOrText(result, "%sto see the progress, run `felix shard moves ls`\n",
					formatMovePlan(result.Move))
			}
			fmt.Fprint(a.stderr, formatMovePlan(result.Move))
			move, err := a.awaitMove(cmd, *result.Move)
			return a.printUnlessError(err, move, "moved %s to lane %d on %s\n",
				formatMovedShard(&move), move.ToLane, cmp.Or(move.ToNode, "no broker"))
		})
	cmd.Long = `Move a shard to another lane, with its records, consumer groups and keys. Clients keep working.
With --to or --core, felix chooses the lane there that has the fewest shards of the same stream.

The command shows the progress and waits for the result. It fails if the move is rolled back. If you
interrupt the command, the move continues; felix shard cancel stops it.

An in-memory shard of a cluster loses its contents when it moves, so that needs a confirmation.`
	cmd.Example = "  felix shard move orders 3 --to fx-2 --dry-run\n  felix shard move sessions 0 --cache --core 1"
	cmd.Flags().StringVar(&node, "to", "", "name of the broker that will lead the shard")
	cmd.Flags().Uint32Var(&core, "core", 0, "number of the destination core, on a standalone broker")
	cmd.Flags().Uint64Var(&lane, "lane", 0, "number of the destination lane")
	cmd.Flags().BoolVar(&isCache, "cache", false, "NAME is a cache")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, dryRunFlagHelp)
	cmd.Flags().BoolVar(&noWait, "no-wait", false, "return as soon as the move has started")
	return addYesFlag(cmd)
}

// confirmMove asks for a confirmation if the move discards the contents of an in-memory shard.
func (a *app) confirmMove(cmd *cobra.Command, request api.MoveRequest) error {
	request.DryRun = true
	plan, err := a.callAdmin(cmd, rest.MoveShard.At(), request)
	if err != nil || plan.Move == nil || !plan.Move.LosesRecords {
		return err
	}
	contents := "all its contents"
	if request.Kind == "stream" {
		// The permission to move a shard does not include that to see its stream.
		s, err := a.getStream(cmd.Context(), a.newAdminClient(cmd, readAccess), request.Stream)
		if err == nil && int(request.Shard) < len(s.ShardContents) {
			records := s.ShardContents[request.Shard].Records
			if records == 0 {
				return nil
			}
			contents = "its " + pluralize(int(records), "record")
		}
	}
	return a.confirmEffect(cmd, request.Stream, fmt.Sprintf(
		"The move of %s, which is in memory, deletes %s and whatever arrives until it ends.",
		formatMovedShard(plan.Move), contents))
}

func formatMovedShard(m *api.ShardMove) string {
	return fmt.Sprintf("shard %d of %s %s", m.Shard, m.Kind, m.Stream)
}

func formatMovePlan(m *api.ShardMove) string {
	text := fmt.Sprintf("move %s\n  from: lane %d on %s\n  to:   lane %d on %s\n",
		formatMovedShard(m), m.FromLane, m.FromNode, m.ToLane, m.ToNode)
	if m.LosesRecords {
		return text + "  warning: the shard is in memory, so the move discards its contents\n"
	}
	return text + "  size: " + formatBytes(m.TotalBytes) + "\n"
}

// formatMoveProgress returns "" if the size is unknown.
func formatMoveProgress(m *api.ShardMove) string {
	if m.TotalBytes == 0 {
		return ""
	}
	return fmt.Sprintf("%d%% of %s", 100*m.CopiedBytes/m.TotalBytes, formatBytes(m.TotalBytes))
}

// awaitMove waits for the end of a move and returns its final state. It prints a line to standard error
// for each further 5 percent. It returns an error if the move was rolled back.
func (a *app) awaitMove(cmd *cobra.Command, move api.ShardMove) (api.ShardMove, error) {
	const progressSteps = 20
	c := a.newAdminClient(cmd, readAccess)
	shownStep := int64(-1)
	for move.State != api.MoveDone {
		if move.State == api.MoveRolledBack {
			return move, &userError{exitFailure, "the move of " + formatMovedShard(&move) + " was rolled back", move.Error,
				fmt.Sprintf("the shard was not moved from lane %d; fix the cause and retry", move.FromLane)}
		}
		if step := progressSteps * move.CopiedBytes / max(move.TotalBytes, 1); move.TotalBytes > 0 && step > shownStep {
			shownStep = step
			fmt.Fprintln(a.stderr, "copied", formatMoveProgress(&move))
		}
		var moves []api.ShardMove
		err := a.pollAgain(cmd.Context(), time.Now().Add(maxOutage), func() (err error) {
			moves, err = c.list(cmd.Context(), rest.ListMoves.At().With(url.Values{"stream": {move.Stream}}))
			return err
		})
		if err != nil {
			return move, err
		}
		i := slices.IndexFunc(moves, func(m api.ShardMove) bool {
			return m.TenantID == move.TenantID && m.Namespace == move.Namespace && m.Kind == move.Kind &&
				m.Incarnation == move.Incarnation && m.Shard == move.Shard && m.Attempt == move.Attempt
		})
		if i < 0 {
			return move, &userError{exitFailure, "the result of the move of " + formatMovedShard(&move) + " is unknown",
				"the broker no longer lists the move, for example because it has restarted", "`felix shard ls`"}
		}
		move = moves[i]
	}
	return move, nil
}

func (a *app) shardMovesListCommand() *cobra.Command {
	cmd := simpleCommand("ls", "List the running moves of all tenants, and the latest finished moves", 0,
		func(cmd *cobra.Command, _ []string) error {
			moves, err := a.listAdmin(cmd, rest.ListMoves.At())
			if err != nil {
				return err
			}
			return printSanitizedList(a, cmd, moves, "No shard has moved recently.",
				"NAME KIND SHARD FROM TO STATE PROGRESS REASON", func(m api.ShardMove) []string {
					return []string{
						m.TenantID + "/" + m.Namespace + "/" + m.Stream, m.Kind, fmt.Sprint(m.Shard),
						fmt.Sprint("lane ", m.FromLane), fmt.Sprint("lane ", m.ToLane),
						m.State, formatMoveProgress(&m), cmp.Or(m.Error, m.Reason),
					}
				})
		})
	addNoHeadersFlag(cmd)
	return cmd
}

func (a *app) shardCancelCommand() *cobra.Command {
	var isCache bool
	cmd := simpleCommand("cancel NAME SHARD", "Cancel the running move of a shard, which stays in its lane", 2,
		func(cmd *cobra.Command, args []string) error {
			m, err := a.newMoveRequest(cmd, args, isCache)
			if err != nil {
				return err
			}
			call := rest.CancelMove.At(m.TenantID, m.Namespace, m.Stream, fmt.Sprint(m.Shard))
			result, err := a.callAdmin(cmd, call.With(url.Values{"kind": {m.Kind}}), nil)
			return a.printUnlessError(err, result, "%s\n", result.Description)
		})
	cmd.Flags().BoolVar(&isCache, "cache", false, "NAME is a cache")
	return cmd
}
