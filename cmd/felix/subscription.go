package main

import (
	"context"
	"fmt"
	"net/url"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
)

func (a *app) subscriptionCommand() *cobra.Command {
	cmd := parentCommand("subscription", "Inspect subscriptions, and manage named subscriptions",
		a.subscriptionListCommand(), a.subscriptionShowCommand(), a.subscriptionResetCommand(),
		a.subscriptionRemoveCommand())
	cmd.Aliases = []string{"subscriptions"}
	return cmd
}

func (a *app) subscriptionListCommand() *cobra.Command {
	var dropping, named bool
	cmd := &cobra.Command{
		Use:   "ls [STREAM]",
		Short: "List the subscriptions of the namespace, or of one stream",
		Long: `List subscriptions. A client has one subscription for each shard that it reads.

STATE is one of:
  live             receives records as they are published
  catching_up      reads older records from the log
  blocked          applies backpressure to publishers (--on-slow block)
  blocked_by_peer  the client is not reading
  joining          the client has not accepted the event stream yet
  ended            has ended, and its last records are in flight

LAG is the number of records not yet sent to the client, LAG TIME the age of the oldest of them, and
SIZE their estimated size. QUEUE is the number of queued frames and the queue's capacity. DROPPED is
the number of records that the client has missed.

With --named, list the named subscriptions of a stream instead, whether or not they have a subscriber.
LAG is then the number of uncommitted records, OLDEST the age of the oldest of them, and LOST the
number of records that retention deleted before they were committed.`,
		Example:           "  felix subscription ls\n  felix subscription ls orders -o json\n  felix subscription ls orders --named",
		Args:              requireArgCount(0, 1, "the name of a stream, or nothing"),
		Annotations:       map[string]string{outputFormatsAnnotation: listOutputFormats},
		ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			c := a.newAdminClient(cmd, readAccess)
			name := ""
			if len(args) > 0 {
				name = args[0]
			}
			if named && (name == "" || dropping) {
				return usageError(cmd, "--named requires a stream, and cannot be combined with --dropping")
			}
			if named {
				return a.listNamedSubscriptions(cmd, c, name)
			}
			all, err := a.listSubscriptions(cmd.Context(), c, name, dropping)
			if err != nil {
				return err
			}
			scope, example := "in namespace "+a.namespace+" of tenant "+a.tenant, "orders"
			if name != "" {
				scope, example = "of stream "+name, name
			}
			if dropping {
				scope += " that dropped records"
			}
			emptyMessage := fmt.Sprintf("No subscriptions %s at %s. Start one: `felix sub %s`",
				scope, c.brokerAddr, example)
			head := []string{"STREAM", "SHARD", "NAME", "CLIENT", "STATE", "ON SLOW", "LAG TIME", "LAG", "SIZE",
				"QUEUE", "DROPPED", "AGE", "POSITION", "TAIL"}
			return printList(a, cmd, all, emptyMessage, head, 2, func(s api.Subscription) []string {
				return []string{
					s.Stream, strconv.Itoa(int(s.Shard)), s.Name, s.Peer, s.State, s.Policy, s.Lag.String(),
					humanize.Comma(int64(s.LagRecords)), formatBytes(int64(s.LagBytes)),
					fmt.Sprintf("%d/%d", s.QueueDepth, s.QueueCapacity),
					humanize.Comma(int64(s.DroppedRecords)), formatDuration(time.Duration(s.AgeMillis) * time.Millisecond),
					strconv.FormatUint(s.Position, 10), strconv.FormatUint(s.Tail, 10),
				}
			})
		},
	}
	addNoHeadersFlag(cmd)
	cmd.Flags().BoolVar(&named, "named", false, "list the stream's named subscriptions")
	cmd.Flags().BoolVar(&dropping, "dropping", false, "list only subscriptions that have dropped records")
	return cmd
}

// listSubscriptions returns the subscriptions of the named stream, or of the whole namespace if
// name is empty.
func (a *app) listSubscriptions(ctx context.Context, c *adminClient, name string, onlyDropping bool) ([]api.Subscription, error) {
	call := rest.ListNamespaceSubscriptions.At(a.tenant, a.namespace)
	if name != "" {
		call = rest.ListStreamSubscriptions.At(a.tenant, a.namespace, name)
	}
	if onlyDropping {
		call = call.With(url.Values{"dropping": {"true"}})
	}
	all, err := c.list(ctx, call)
	return all, explainRejection(err, "cannot list subscriptions", "stream", name)
}
