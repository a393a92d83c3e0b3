package main

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
)

// A deadLetter is a dead-lettered record as listed by the admin API.
type deadLetter struct {
	Shard     uint32 `json:"shard"`
	Offset    uint64 `json:"offset"`
	Attempts  uint32 `json:"attempts"`
	Reason    string `json:"reason"`
	Time      string `json:"time"`
	ReadError string `json:"read_error,omitempty"`
	api.RecordContent
}

func (a *app) groupCommand() *cobra.Command {
	return parentCommand("group", "Manage consumer groups",
		a.groupCreateCommand(), a.groupListCommand(), a.groupShowCommand(), a.groupPollCommand(),
		a.groupResetCommand(), a.groupRemoveCommand(), a.deadLettersCommand())
}

// groupSubcommand returns a command that takes a stream and a group as arguments.
func (a *app) groupSubcommand(use, short string, mode accessMode,
	run func(cmd *cobra.Command, c *adminClient, stream, group string) error,
) *cobra.Command {
	return &cobra.Command{
		Use: use + " STREAM GROUP", Short: short, Args: requireArgCount(2, 2, "a stream and a group"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"}, ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			return run(cmd, a.newAdminClient(cmd, mode), args[0], args[1])
		},
	}
}

func (a *app) groupCreateCommand() *cobra.Command {
	var from, ordering, onDeadLetter string
	var inFlight uint32
	var attempts uint16
	var lease time.Duration
	var delays []string
	run := func(cmd *cobra.Command, c *adminClient, stream, name string) error {
		body := map[string]any{"group": name}
		if err := addPositionToRequest(cmd, c, "from", from, body); err != nil {
			return err
		}
		hasSettings := false
		for flag, value := range map[string]any{
			"ordering": ordering, "on-dead-letter": onDeadLetter, "max-attempts": attempts,
			"retry-delays": delays, "lease": lease.String(), "max-in-flight": inFlight,
		} {
			if cmd.Flags().Changed(flag) {
				body[strings.ReplaceAll(flag, "-", "_")] = value
				hasSettings = true
			}
		}
		var created api.Group
		status, err := c.send(cmd.Context(), rest.CreateGroup.At(a.tenant, a.namespace, stream).Target, body, &created)
		if err != nil {
			summary := fmt.Sprintf("group %q was not created", name)
			if hasSettings {
				summary += " or changed"
			}
			return explainRejection(err, summary, "stream", stream)
		}
		text := "created group %s of stream %s at %s (%s)\n"
		if status == http.StatusOK {
			text = "group %s of stream %s already exists at %s (%s)\n"
			if hasSettings {
				text = "changed group %s of stream %s at %s (%s)\n"
			}
		}
		return a.printDataOrText(created, text, name, stream, c.brokerAddr, formatGroupSettings(created))
	}
	cmd := a.groupSubcommand("create", "Create a consumer group, or change its settings", writeAccess, run)
	cmd.Long = "Create a consumer group that starts at the position given by --from. A group is also created\n" +
		"automatically by its first consumer, and then starts at the oldest record.\n" +
		"If the group exists, its position is kept and only the given settings change.\n" +
		"The ordering can change to key only while the group has no records in flight or delayed.\n\n" +
		"The default retry delay does not apply to the published Python and Rust clients, which get a\n" +
		"failed record again immediately. Delays that you set with --retry-delays apply to all clients."
	cmd.Example = "  felix group create orders mail --from latest --retry-delays 1s,10s,1m\n" +
		"  felix group create orders billing --ordering key --on-dead-letter block --max-attempts 10"
	flags := cmd.Flags()
	flags.StringVar(&from, "from", "earliest",
		"start position: earliest, latest, an offset, a time (RFC 3339), or a relative time such as -10m")
	flags.StringVar(&ordering, "ordering", "none",
		"none, or key to deliver the records of each key one at a time, in publish order")
	flags.StringVar(&onDeadLetter, "on-dead-letter", "continue",
		"with --ordering key: continue with the key's next record, or block the key until a redrive or discard")
	flags.Uint16Var(&attempts, "max-attempts", 0,
		"deliveries after which a record becomes a dead letter; 0 uses the broker's setting")
	flags.DurationVar(&lease, "lease", 0,
		"time after which the records of a crashed consumer are redelivered; 0 uses the broker's setting")
	flags.Uint32Var(&inFlight, "max-in-flight", 0,
		"maximum unacknowledged records per shard; 1 processes them in order, 0 uses the broker's setting")
	flags.StringSliceVar(&delays, "retry-delays", nil,
		"redelivery delays after the first, second, ... failed attempt (default 1s, doubling up to 1m)")
	return cmd
}

// addPositionToRequest parses text, the value of the named flag, as a stream position and adds it
// to a request body.
func addPositionToRequest(cmd *cobra.Command, c *adminClient, flag, text string, body map[string]any) error {
	var now time.Time
	if ago, err := time.ParseDuration(text); err == nil && ago < 0 {
		now, err = c.brokerNow(cmd.Context())
		if err != nil {
			return err
		}
	}
	o := subOptions{startPosition: text}
	switch ok := o.parseStartPosition(now); {
	case !ok:
		return usageError(cmd, fmt.Sprintf("invalid --%s %q; use %s", flag, text, streamPositionSyntax))
	case o.hasStartOffset:
		body["offset"] = o.startOffset
	case !o.startTime.IsZero():
		body["time"] = o.startTime
	default:
		body["start"] = text
	}
	return nil
}

func formatGroupSettings(g api.Group) string {
	var parts []string
	if g.Ordering != "" {
		parts = append(parts, "ordered by "+g.Ordering)
	}
	if g.OnDeadLetter == "block" {
		parts = append(parts, "a dead letter blocks its key")
	}
	if g.MaxAttempts > 0 {
		parts = append(parts, "at most "+pluralize(int(g.MaxAttempts), "attempt"))
	}
	if g.Lease != "" {
		parts = append(parts, "lease "+g.Lease)
	}
	if g.MaxInFlight > 0 {
		parts = append(parts, fmt.Sprintf("at most %d in flight", g.MaxInFlight))
	}
	if len(g.RetryDelays) > 0 {
		parts = append(parts, "retries after "+strings.Join(g.RetryDelays, ", "))
	}
	return cmp.Or(strings.Join(parts, "; "), "broker defaults")
}

// formatOldestAge formats the age of the oldest unprocessed record of a group or a named subscription.
func formatOldestAge(appended time.Time) string {
	if appended.IsZero() {
		return "-"
	}
	return formatDuration(time.Since(appended))
}

// groupStatsCells returns the table cells for the columns in groupStatsHeaders.
func groupStatsCells(g api.GroupCounts) []string {
	age := formatOldestAge(g.OldestUnprocessedTime)
	number := func(n uint64) string { return humanize.Comma(int64(n)) }
	return []string{
		number(g.Lag), number(g.InFlight), number(g.Delayed), number(g.KeyBlocked), number(g.AwaitingRedelivery), age,
		number(g.DeadLetters), number(g.LostRecords),
	}
}

var groupStatsHeaders = []string{
	"LAG", "IN FLIGHT", "DELAYED", "BLOCKED", "TO REDELIVER", "OLDEST", "DEAD LETTERS", "LOST",
}

func (a *app) groupListCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "ls STREAM",
		Short: "List the consumer groups of a stream",
		Long: `List the consumer groups of a stream and their unacknowledged records.

  ORDERING      key if the records of each key are delivered in order, otherwise none
  MEMBERS       connected consumers, including clients that have polled in the last minute
  LAG           records that have not been delivered yet, except for delayed records
  IN FLIGHT     records that are leased to a consumer
  DELAYED       records that wait for their delivery time or for a retry
  BLOCKED       records that wait for an earlier record of their key; part of LAG
  TO REDELIVER  records that are awaiting redelivery
  OLDEST        age of the oldest unacknowledged record, which may be a delayed record
  DEAD LETTERS  records that were dead-lettered
  LOST          records lost to retention or corruption before they were acknowledged

A Kafka consumer group is listed as kafka:ID, with the ordering "partition". Its LAG counts the
records after its committed offsets. Use kafka-consumer-groups.sh to delete it.`,
		Args:              requireArgCount(1, 1, "the name of a stream"),
		Annotations:       map[string]string{outputFormatsAnnotation: listOutputFormats},
		ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			c := a.newAdminClient(cmd, readAccess)
			all, err := c.list(cmd.Context(), rest.ListGroups.At(a.tenant, a.namespace, args[0]))
			if err != nil {
				return explainRejection(err, "cannot list groups", "stream", args[0])
			}
			emptyMessage := fmt.Sprintf("No groups of stream %s at %s. Create one: `felix group create %[1]s mail`",
				args[0], c.brokerAddr)
			headers := append([]string{"GROUP", "ORDERING", "MEMBERS"}, groupStatsHeaders...)
			return printList(a, cmd, all, emptyMessage, headers, 0, func(g api.Group) []string {
				if g.KafkaState != "" {
					return kafkaGroupRow(g)
				}
				cells := []string{g.Group, cmp.Or(g.Ordering, "none"), strconv.Itoa(g.Members)}
				return append(cells, groupStatsCells(g.GroupCounts)...)
			})
		},
	}
	addNoHeadersFlag(cmd)
	return cmd
}

func (a *app) groupShowCommand() *cobra.Command {
	run := func(cmd *cobra.Command, c *adminClient, stream, name string) error {
		g, err := c.call(cmd.Context(), rest.GetGroup.At(a.tenant, a.namespace, stream, name), nil)
		if err != nil {
			return explainGroupRejection(err, "was not found", stream, name)
		}
		if a.isStructuredOutput() {
			return a.printStructured(g)
		}
		if g.KafkaState != "" {
			return a.printKafkaGroup(g, stream, c.brokerAddr)
		}
		summary := [][]string{
			{"group", g.Group}, {"stream", stream}, {"broker", c.brokerAddr}, {"settings", formatGroupSettings(g)},
			{"members", strconv.Itoa(g.Members)},
		}
		if g.BacklogFull {
			summary = append(summary, []string{"backlog", "full; see `felix explain backlog-full`"})
		}
		if err := printTable(a.stdout, nil, summary); err != nil {
			return err
		}
		var rows [][]string
		for _, s := range g.Shards {
			row := []string{
				strconv.Itoa(int(s.Shard)), strconv.FormatUint(s.Position, 10), strconv.FormatUint(s.Tail, 10),
			}
			rows = append(rows, append(row, groupStatsCells(s.GroupCounts)...))
		}
		if len(rows) > 1 {
			rows = append(rows, append([]string{"all", "", ""}, groupStatsCells(g.GroupCounts)...))
		}
		fmt.Fprintln(a.stdout)
		return printTable(a.stdout, append([]string{"SHARD", "POSITION", "TAIL"}, groupStatsHeaders...), rows)
	}
	return a.groupSubcommand("show", "Show a consumer group's position and lag in each shard", readAccess, run)
}

// explainGroupRejection converts an *api.Error about a consumer group to a *userError, and returns
// other errors unchanged. outcome is the end of the summary line, such as "was not removed".
func explainGroupRejection(err error, outcome, stream, group string) error {
	err = explainRejection(err, fmt.Sprintf("group %q of stream %q %s", group, stream, outcome), "stream", stream)
	if p, ok := errors.AsType[*userError](err); ok && strings.HasPrefix(p.cause, "group ") {
		p.hint = "`felix group ls " + stream + "`"
	}
	return err
}

func (a *app) groupResetCommand() *cobra.Command {
	var to string
	var shard uint32
	run := func(cmd *cobra.Command, c *adminClient, stream, name string) error {
		body := map[string]any{}
		if err := addPositionToRequest(cmd, c, "to", to, body); err != nil {
			return err
		}
		if cmd.Flags().Changed("shard") {
			body["shard"] = shard
		}
		var g api.Group
		d := deletion{
			target: rest.ResetGroup.At(a.tenant, a.namespace, stream, name).Target, body: body,
			name: name, subject: formatGroup(stream, name),
		}
		if err := a.sendConfirmed(cmd, c, d, &g); err != nil {
			return explainGroupRejection(err, "was not moved", stream, name)
		}
		return a.printDataOrText(g, "moved group %s of stream %s to %s; lag: %s\n",
			name, stream, to, humanize.Comma(int64(g.Lag)))
	}
	cmd := a.groupSubcommand("reset", "Move a consumer group to another position", writeAccess, run)
	cmd.Long = "Move a consumer group to another position. Its consumers lose their leases; dead letters are kept.\n" +
		"A Kafka group, which is named kafka:ID, can be moved only while it has no members.\n" +
		"A reset that skips unfinished records needs a confirmation."
	cmd.Example = "  felix group reset orders mail --to latest\n  felix group reset orders mail --to -2h"
	cmd.Flags().StringVar(&to, "to", "", "new position: "+streamPositionHelp)
	cmd.Flags().Uint32Var(&shard, "shard", 0, "apply to this shard only (default: all shards)")
	return addYesFlag(cmd)
}

func formatGroup(stream, name string) string { return "group " + name + " of stream " + stream }

func (a *app) groupRemoveCommand() *cobra.Command {
	run := func(cmd *cobra.Command, c *adminClient, stream, name string) error {
		d := deletion{
			target: rest.DeleteGroup.At(a.tenant, a.namespace, stream, name).Target,
			name:   name, subject: formatGroup(stream, name), isRemoval: true,
		}
		if err := a.sendConfirmed(cmd, c, d, nil); err != nil {
			return explainGroupRejection(err, "was not removed", stream, name)
		}
		return a.printDataOrText(removalResult{name, c.brokerAddr},
			"removed group %s of stream %s at %s\n", name, stream, c.brokerAddr)
	}
	cmd := a.groupSubcommand("rm", "Remove a consumer group and its dead letters", writeAccess, run)
	return addYesFlag(cmd)
}

func (a *app) deadLettersCommand() *cobra.Command {
	run := func(cmd *cobra.Command, c *adminClient, stream, name string) error {
		all, err := c.listAs[deadLetter](cmd.Context(),
			rest.ListDeadLetters.At(a.tenant, a.namespace, stream, name).Target)
		if err != nil {
			return explainGroupRejection(err, "could not be read", stream, name)
		}
		emptyMessage := fmt.Sprintf("No dead letters of group %s of stream %s at %s", name, stream, c.brokerAddr)
		head := []string{"SHARD", "OFFSET", "ATTEMPTS", "REASON", "TIME", "PAYLOAD"}
		return printList(a, cmd, all, emptyMessage, head, 0, func(d deadLetter) []string {
			return []string{
				strconv.Itoa(int(d.Shard)), strconv.FormatUint(d.Offset, 10), strconv.Itoa(int(d.Attempts)),
				cmp.Or(d.Reason, "-"), cmp.Or(d.Time, "-"), d.payloadPreview(),
			}
		})
	}
	ls := a.groupSubcommand("ls", "List a consumer group's dead letters", readAccess, run)
	ls.Annotations[outputFormatsAnnotation] = listOutputFormats
	return collectionCommand("dead-letters", "List, redrive or discard a consumer group's dead letters", ls,
		a.redriveOrDiscardCommand("redrive", "Redeliver dead letters to the group", "redrove"),
		addYesFlag(a.redriveOrDiscardCommand("discard", "Discard dead letters", "discarded")))
}

// payloadPreview returns the payload, truncated to fit a table cell.
func (d *deadLetter) payloadPreview() string {
	const maxRunes = 60
	if d.ReadError != "" {
		return "(unreadable: " + replaceControlChars(d.ReadError) + ")"
	}
	if d.NullPayload {
		return "(null)"
	}
	if d.Payload == nil {
		return fmt.Sprintf("(%s, not text)", formatBytes(int64(len(d.PayloadBase64))))
	}
	text := []rune(replaceControlChars(*d.Payload))
	if len(text) > maxRunes {
		return string(text[:maxRunes]) + "..."
	}
	return string(text)
}

// redriveOrDiscardCommand returns the command that redrives or discards dead letters. verb is the
// command's name, and pastTense is the form of that verb in the success message.
func (a *app) redriveOrDiscardCommand(verb, short, pastTense string) *cobra.Command {
	var all bool
	var shard uint32
	var offset uint64
	cmd := a.groupSubcommand(verb, short, writeAccess,
		func(cmd *cobra.Command, c *adminClient, stream, name string) error {
			body := map[string]any{"all": true}
			if one := cmd.Flags().Changed("offset"); one == all {
				return usageError(cmd, "specify either --all, or --offset and --shard for a single dead letter")
			} else if one {
				body = map[string]any{"shard": shard, "offset": offset}
			} else if cmd.Flags().Changed("shard") {
				body["shard"] = shard
			}
			operation := rest.RedriveDeadLetters
			if verb == "discard" {
				operation = rest.DiscardDeadLetters
			}
			var changed api.DeadLetterResult
			d := deletion{
				target: operation.At(a.tenant, a.namespace, stream, name).Target, body: body,
				name: name, subject: formatGroup(stream, name),
			}
			var err error
			if all && verb == "discard" {
				err = a.sendConfirmed(cmd, c, d, &changed)
			} else {
				_, err = c.send(cmd.Context(), d.target, body, &changed)
			}
			if err != nil {
				return explainGroupRejection(err, "was not changed", stream, name)
			}
			return a.printDataOrText(changed, "%s %s of group %s\n", pastTense,
				pluralize(changed.AffectedCount, "dead letter"), name)
		})
	flags := cmd.Flags()
	flags.BoolVar(&all, "all", false, "select all dead letters")
	flags.Uint64Var(&offset, "offset", 0, "select the dead letter at this offset")
	flags.Uint32Var(&shard, "shard", 0, "select only dead letters in this shard")
	return cmd
}
