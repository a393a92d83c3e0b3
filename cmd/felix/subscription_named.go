package main

import (
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
)

// namedSubcommand returns a command that takes a stream and the name of a subscription as arguments.
func (a *app) namedSubcommand(use, short string, mode accessMode,
	run func(cmd *cobra.Command, c *adminClient, stream, name string) error,
) *cobra.Command {
	return &cobra.Command{
		Use: use + " STREAM NAME", Short: short, Args: requireArgCount(2, 2, "a stream and the name of a subscription"),
		Annotations:       map[string]string{outputFormatsAnnotation: "table json yaml"},
		ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			return run(cmd, a.newAdminClient(cmd, mode), args[0], args[1])
		},
	}
}

// explainNamedRejection is like explainGroupRejection for a named subscription.
func explainNamedRejection(err error, outcome, stream, name string) error {
	err = explainRejection(err, fmt.Sprintf("subscription %q of stream %q %s", name, stream, outcome), "stream", stream)
	if p, ok := errors.AsType[*userError](err); ok && strings.HasPrefix(p.cause, "subscription ") {
		p.hint = "`felix subscription ls " + stream + " --named`"
	}
	return err
}

// listNamedSubscriptions prints the named subscriptions of a stream.
func (a *app) listNamedSubscriptions(cmd *cobra.Command, c *adminClient, stream string) error {
	all, err := c.list(cmd.Context(), rest.ListNamedSubscriptions.At(a.tenant, a.namespace, stream))
	if err != nil {
		return explainRejection(err, "cannot list named subscriptions", "stream", stream)
	}
	emptyMessage := fmt.Sprintf("No named subscriptions of stream %s at %s. Start one: `felix sub %[1]s --name report`",
		stream, c.brokerAddr)
	head := []string{"NAME", "LAG", "OLDEST", "LOST"}
	return printList(a, cmd, all, emptyMessage, head, 0, func(s api.NamedSubscription) []string {
		age := formatOldestAge(s.OldestUnprocessedTime)
		return []string{s.Name, humanize.Comma(int64(s.Lag)), age, humanize.Comma(int64(s.LostRecords))}
	})
}

func (a *app) subscriptionShowCommand() *cobra.Command {
	run := func(cmd *cobra.Command, c *adminClient, stream, name string) error {
		s, err := c.call(cmd.Context(), rest.GetNamedSubscription.At(a.tenant, a.namespace, stream, name), nil)
		if err != nil {
			return explainNamedRejection(err, "was not found", stream, name)
		}
		if a.isStructuredOutput() {
			return a.printStructured(s)
		}
		var rows [][]string
		for _, shard := range s.Shards {
			rows = append(rows, []string{
				strconv.Itoa(int(shard.Shard)), strconv.FormatUint(shard.Position, 10),
				strconv.FormatUint(shard.Tail, 10),
				humanize.Comma(int64(shard.Lag)),
			})
		}
		return printTable(a.stdout, []string{"SHARD", "POSITION", "TAIL", "LAG"}, rows)
	}
	return a.namedSubcommand("show", "Show a named subscription's position and lag in each shard", readAccess, run)
}

func (a *app) subscriptionResetCommand() *cobra.Command {
	var to string
	var shard uint32
	var create bool
	run := func(cmd *cobra.Command, c *adminClient, stream, name string) error {
		body := map[string]any{"create": create}
		if err := addPositionToRequest(cmd, c, "to", to, body); err != nil {
			return err
		}
		if cmd.Flags().Changed("shard") {
			body["shard"] = shard
		}
		var s api.NamedSubscription
		d := deletion{
			target: rest.ResetNamedSubscription.At(a.tenant, a.namespace, stream, name).Target, body: body,
			name: name, subject: formatSubscription(stream, name),
		}
		if err := a.sendConfirmed(cmd, c, d, &s); err != nil {
			return explainNamedRejection(err, "was not reset", stream, name)
		}
		return a.printDataOrText(s, "reset subscription %s of stream %s to %s; lag: %s\n",
			name, stream, to, humanize.Comma(int64(s.Lag)))
	}
	cmd := a.namedSubcommand("reset", "Move a named subscription to another position", writeAccess, run)
	cmd.Long = "Move a named subscription to another position. A running subscriber ends\n" +
		"with an error, and continues at the new position when it is started again.\n" +
		"A reset that skips unread records needs a confirmation."
	cmd.Example = "  felix subscription reset orders report --to earliest\n" +
		"  felix subscription reset orders report --to -2h"
	cmd.Flags().BoolVar(&create, "create", false, "create the subscription if it does not exist")
	cmd.Flags().StringVar(&to, "to", "", "new position: "+streamPositionHelp)
	cmd.Flags().Uint32Var(&shard, "shard", 0, "apply to this shard only (default: all shards)")
	return addYesFlag(cmd)
}

func formatSubscription(stream, name string) string {
	return "subscription " + name + " of stream " + stream
}

func (a *app) subscriptionRemoveCommand() *cobra.Command {
	run := func(cmd *cobra.Command, c *adminClient, stream, name string) error {
		d := deletion{
			target: rest.DeleteNamedSubscription.At(a.tenant, a.namespace, stream, name).Target,
			name:   name, subject: formatSubscription(stream, name), isRemoval: true,
		}
		if err := a.sendConfirmed(cmd, c, d, nil); err != nil {
			return explainNamedRejection(err, "was not removed", stream, name)
		}
		return a.printDataOrText(removalResult{name, c.brokerAddr},
			"removed subscription %s of stream %s at %s\n", name, stream, c.brokerAddr)
	}
	cmd := a.namedSubcommand("rm", "Remove a named subscription and its positions", writeAccess, run)
	return addYesFlag(cmd)
}
