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
)

func (a *app) subscriptionCommand() *cobra.Command {
	cmd := group("subscription", "Look at who subscribes and how far behind they are", a.subscriptionListCommand())
	cmd.Aliases = []string{"subscriptions"}
	return cmd
}

func (a *app) subscriptionListCommand() *cobra.Command {
	var noHeaders, dropping bool
	cmd := &cobra.Command{
		Use:     "ls [STREAM]",
		Aliases: []string{"list"},
		Short:   "List the subscriptions of the namespace, or of one stream",
		Long: "Ls lists subscriptions, one for each shard that a client reads.\n\n" +
			"STATE is live (gets records as they come), catching_up (reads the log), blocked (holds publishers back, as the stream asks for),\n" +
			"blocked_by_peer (the client does not read), joining (the client has not taken the event stream yet) or ended (the rest is on its way).\n" +
			"BEHIND is the age of the first record that waits for it.\n" +
			"LAG is what the client has not been sent, SIZE of it an estimate, QUEUE the frames that wait for it, DROPPED the records it lost.",
		Example:           "  felix subscription ls\n  felix subscription ls orders -o json",
		Args:              withArgs(0, 1, "the name of a stream, or nothing"),
		Annotations:       map[string]string{outputs: lists},
		ValidArgsFunction: a.completeStream,
		RunE: func(cmd *cobra.Command, args []string) error {
			c := a.adminClient(cmd, reads)
			name := ""
			if len(args) > 0 {
				name = args[0]
			}
			all, err := a.listSubscriptions(cmd.Context(), c, name, dropping)
			if err != nil {
				return err
			}
			if len(all) == 0 && !a.asData() {
				what, example := "in namespace "+a.namespace+" of tenant "+a.tenant, "orders"
				if name != "" {
					what, example = "of stream "+name, name
				}
				if dropping {
					what += " that lost records"
				}
				_, err := fmt.Fprintf(a.stderr, "No subscriptions %s at %s. Make one: `felix sub %s`\n", what, c.at, example)
				return err
			}
			head := []string{"STREAM", "SHARD", "NAME", "CLIENT", "STATE", "ON SLOW", "BEHIND", "LAG", "SIZE",
				"QUEUE", "DROPPED", "AGE", "POSITION", "TAIL"}
			return printList(a, all, head, 2, noHeaders, func(s api.Subscription) []string {
				return []string{
					s.Stream, strconv.Itoa(int(s.Shard)), s.Name, s.Peer, s.State, onSlowFlag(s.Policy), s.Lag.String(),
					humanize.Comma(int64(s.LagRecords)), bytesText(int64(s.LagBytes)), fmt.Sprintf("%d/%d", s.Depth, s.Capacity),
					humanize.Comma(int64(s.Dropped)), durationText(time.Duration(s.AgeMillis) * time.Millisecond),
					strconv.FormatUint(s.Position, 10), strconv.FormatUint(s.Tail, 10),
				}
			})
		},
	}
	cmd.Flags().BoolVar(&noHeaders, "no-headers", false, "leave the heading out")
	cmd.Flags().BoolVar(&dropping, "dropping", false, "only those that lost records")
	return cmd
}

// listSubscriptions reads every page of the namespace, or of a stream.
func (a *app) listSubscriptions(ctx context.Context, c *adminClient, name string, dropping bool) ([]api.Subscription, error) {
	path := a.namespaces() + "/" + url.PathEscape(a.namespace) + "/subscriptions"
	if name != "" {
		path = a.streams(name) + "/subscriptions"
	}
	query := url.Values{}
	if dropping {
		query.Set("dropping", "true")
	}
	all, err := listAll[api.Subscription](ctx, c, path, query)
	return all, explainRefusal(err, "the subscriptions cannot be listed", "stream", name)
}
