package main

import (
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rest"
)

var transactionColumns = []string{
	"ID", "CLIENT", "STATE", "OWNER", "AGE", "TIMEOUT", "PARTICIPANTS", "NUMBER", "PRODUCER", "EPOCH",
}

func transactionCells(t api.Transaction) []string {
	client, age := "kafka", "-"
	if t.Native {
		client = "native"
	}
	if t.AgeMillis > 0 {
		age = formatDuration(time.Duration(t.AgeMillis) * time.Millisecond)
	}
	return []string{
		health.Sanitize(t.ID), client, t.State, health.Sanitize(t.Principal), age,
		formatDuration(time.Duration(t.TimeoutMillis) * time.Millisecond), strconv.Itoa(t.ParticipantCount),
		strconv.FormatUint(t.Number, 10), t.ProducerID, strconv.Itoa(t.ProducerEpoch),
	}
}

func (a *app) transactionCommand() *cobra.Command {
	cmd := parentCommand("transaction", "Inspect and abort transactions",
		a.transactionListCommand(), a.transactionShowCommand(), a.transactionAbortCommand())
	cmd.Aliases = []string{"transactions"}
	return cmd
}

func (a *app) transactionListCommand() *cobra.Command {
	var all bool
	cmd := &cobra.Command{
		Use:   "ls",
		Short: "List the unfinished transactions of the namespace",
		Long: `List the unfinished transactions of the namespace in the whole cluster.

STATE is one of:
  Ongoing                        is open, and holds back the readers of its shards
  PrepareCommit, PrepareAbort    is decided, but not all participants have stored the decision
  CompleteCommit, CompleteAbort  has ended
  Empty                          the producer has not begun a transaction`,
		Example:     "  felix transaction ls\n  felix transaction ls --all -o wide",
		Args:        requireArgCount(0, 0, "no arguments"),
		Annotations: map[string]string{outputFormatsAnnotation: listOutputFormats},
		RunE: func(cmd *cobra.Command, _ []string) error {
			c := a.newAdminClient(cmd, readAccess)
			query := url.Values{"all": {strconv.FormatBool(all)}}
			list, err := c.list(cmd.Context(), rest.ListTransactions.At(a.tenant, a.namespace).With(query))
			if err != nil {
				return explainRejection(err, "cannot list transactions", "transaction", "")
			}
			missing := "unfinished transactions"
			if all {
				missing = "transactional IDs"
			}
			emptyMessage := fmt.Sprintf("No %s in namespace %s of tenant %s at %s.",
				missing, a.namespace, a.tenant, c.brokerAddr)
			return printList(a, cmd, list, emptyMessage, transactionColumns, 2, transactionCells)
		},
	}
	addNoHeadersFlag(cmd)
	cmd.Flags().BoolVar(&all, "all", false, "also list the transactional IDs whose last transaction has ended")
	return cmd
}

// transactionSubcommand returns a command that takes a transactional ID.
func (a *app) transactionSubcommand(
	use, short string, native *bool, run func(cmd *cobra.Command, id string) error,
) *cobra.Command {
	cmd := &cobra.Command{
		Use: use + " ID", Short: short, Args: requireArgCount(1, 1, "a transactional ID"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"},
		RunE: func(cmd *cobra.Command, args []string) error {
			if args[0] == "" {
				return usageError(cmd, "the transactional ID is empty")
			}
			return run(cmd, args[0])
		},
	}
	cmd.Flags().BoolVar(native, "native", false, "the ID belongs to the Go client instead of a Kafka client")
	return cmd
}

func explainTransactionRejection(err error, id, outcome string) error {
	err = explainRejection(err, fmt.Sprintf("transaction %q %s", id, outcome), "transaction", "")
	if p, ok := err.(*userError); ok && strings.HasPrefix(p.hint, "`felix transaction ") {
		p.hint = "`felix transaction ls --all`"
	}
	return err
}

func (a *app) transactionShowCommand() *cobra.Command {
	var native bool
	run := func(cmd *cobra.Command, id string) error {
		query := url.Values{"native": {strconv.FormatBool(native)}}
		t, err := a.callAdmin(cmd, rest.GetTransaction.At(a.tenant, a.namespace, id).With(query), nil)
		if err != nil {
			return explainTransactionRejection(err, id, "cannot be shown")
		}
		if a.isStructuredOutput() {
			return a.printStructured(t)
		}
		err = printTable(a.stdout, transactionColumns, [][]string{transactionCells(t)})
		if err != nil || len(t.Participants) == 0 {
			return err
		}
		var rows [][]string
		for _, p := range t.Participants {
			if p.Stream == "" {
				rows = append(rows, []string{p.Kind, health.Sanitize(p.Group), "-"})
			} else {
				rows = append(rows, []string{p.Kind, p.Stream, strconv.Itoa(int(p.Shard))})
			}
		}
		fmt.Fprintln(a.stdout)
		return printTable(a.stdout, []string{"KIND", "STREAM OR GROUP", "SHARD"}, rows)
	}
	return a.transactionSubcommand("show", "Show a transaction and its participants", &native, run)
}

func (a *app) transactionAbortCommand() *cobra.Command {
	var body api.AbortRequest
	run := func(cmd *cobra.Command, id string) error {
		c := a.newAdminClient(cmd, writeAccess)
		if _, err := c.call(cmd.Context(), rest.AbortTransaction.At(a.tenant, a.namespace, id), body); err != nil {
			return explainTransactionRejection(err, id, "cannot be aborted")
		}
		return a.printDataOrText(map[string]string{"aborted": id}, "aborted transaction %q at %s\n", id, c.brokerAddr)
	}
	cmd := a.transactionSubcommand("abort", "Abort an open transaction and fence its producer", &body.Native, run)
	cmd.Long = `Abort an open transaction in all its shards and groups, and fence its producer.
A transaction whose commit is decided cannot be aborted.

An application that commits after a checkpoint of its own, such as Flink, does not
write the discarded records again. Restart such an application instead.`
	cmd.Example = "  felix transaction abort checkout-1\n  felix transaction abort checkout-1 --number 42"
	cmd.Flags().Uint64Var(&body.Number, "number", 0, "abort only the transaction with this number, never a later one")
	return cmd
}
