package main

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/broker/api"
)

// deadLetter is a record that a group has given up.
type deadLetter struct {
	Shard         uint32  `json:"shard"`
	Offset        uint64  `json:"offset"`
	Attempts      uint32  `json:"attempts"`
	Reason        string  `json:"reason"`
	Time          string  `json:"time"`
	Payload       *string `json:"payload,omitempty"`
	PayloadBase64 []byte  `json:"payload_base64,omitempty"`
}

func (a *app) groupCommand() *cobra.Command {
	return group("group", "Look after consumer groups: who has finished what of a stream", a.groupCreateCommand(), a.groupListCommand(),
		a.groupDescribeCommand(), a.groupPollCommand(), a.groupSeekCommand(), a.groupRemoveCommand(), a.deadLettersCommand())
}

// onGroup is a command on a group of a stream.
func (a *app) onGroup(use, short string, how access, run func(cmd *cobra.Command, c *adminClient, path, stream, group string) error) *cobra.Command {
	return &cobra.Command{
		Use: use + " STREAM GROUP", Short: short, Args: withArgs(2, 2, "a stream and a group"),
		Annotations: map[string]string{outputs: "table json yaml"}, ValidArgsFunction: a.completeStream,
		RunE: func(cmd *cobra.Command, args []string) error {
			return run(cmd, a.adminClient(cmd, how), a.streams(args[0])+"/groups/"+url.PathEscape(args[1]), args[0], args[1])
		},
	}
}

func (a *app) groupCreateCommand() *cobra.Command {
	var from string
	var inFlight uint32
	var delays []string
	cmd := a.onGroup("create", "Create a consumer group, or change its settings", writes, func(cmd *cobra.Command, c *adminClient, path, stream, name string) error {
		body := map[string]any{"group": name}
		if err := startOf(cmd, "from", from, body); err != nil {
			return err
		}
		if cmd.Flags().Changed("max-in-flight") {
			body["max_in_flight"] = inFlight
		}
		if cmd.Flags().Changed("retry-delays") {
			body["retry_delays"] = delays
		}
		var made api.Group
		status, err := c.do(cmd.Context(), http.MethodPost, a.streams(stream)+"/groups", body, &made)
		if err != nil {
			return explainRefusal(err, fmt.Sprintf("group %q was not created", name), "stream", stream)
		}
		text := "created group %s of stream %s at %s (%s)\n"
		if status == http.StatusOK {
			text = "group %s of stream %s exists already at %s (%s)\n"
		}
		return a.print(made, text, name, stream, c.at, groupSettingsText(made))
	})
	cmd.Long = "Create makes a group that begins where --from says. The first consumer of a group makes it, too, with the oldest record.\n" +
		"A group that exists stays where it is; its settings change as the flags say."
	cmd.Example = "  felix group create orders mail --from latest --retry-delays 1s,10s,1m\n  felix group create orders ledger --max-in-flight 1"
	flags := cmd.Flags()
	flags.StringVar(&from, "from", "earliest", "where a new group begins: earliest, latest, an offset, a time (RFC 3339), or a time ago such as -10m")
	flags.Uint32Var(&inFlight, "max-in-flight", 0, "unfinished records at a time, of each shard; 1 = one after the other in order, 0 = the broker's setting")
	flags.StringSliceVar(&delays, "retry-delays", nil, "how long a record waits after its first, second, ... failed attempt (default 1s, doubling up to 1m)")
	return cmd
}

// startOf puts a place in a stream into the body of a request.
func startOf(cmd *cobra.Command, flag, text string, body map[string]any) error {
	o := subOptions{from: text}
	switch ok := o.parseFrom(time.Now()); {
	case !ok:
		return usage(cmd, fmt.Sprintf("%s %q is not one of latest, earliest, an offset, a time such as 2026-01-31T12:00:00Z or a time ago such as -10m", flag, text))
	case o.atOffset:
		body["offset"] = o.offset
	case !o.at.IsZero():
		body["time"] = o.at
	default:
		body["start"] = text
	}
	return nil
}

func groupSettingsText(g api.Group) string {
	var parts []string
	if g.MaxInFlight > 0 {
		parts = append(parts, fmt.Sprintf("at most %d in flight", g.MaxInFlight))
	}
	if len(g.RetryDelays) > 0 {
		parts = append(parts, "retries after "+strings.Join(g.RetryDelays, ", "))
	}
	return cmp.Or(strings.Join(parts, "; "), "as the broker")
}

// texts are the records for a table, under groupHead.
func groupCountTexts(g api.GroupCounts) []string {
	age := "-"
	if at := g.OldestTime; !at.IsZero() {
		age = durationText(time.Since(at))
	}
	number := func(n uint64) string { return humanize.Comma(int64(n)) }
	return []string{number(g.Lag), number(g.InFlight), number(g.AwaitingRedelivery), age, number(g.DeadLetters), number(g.Lost)}
}

var groupHead = []string{"WAITING", "IN FLIGHT", "OWED", "OLDEST", "DEAD LETTERS", "LOST"}

func (a *app) groupListCommand() *cobra.Command {
	var noHeaders bool
	cmd := &cobra.Command{
		Use:     "ls STREAM",
		Aliases: []string{"list"},
		Short:   "List the consumer groups of a stream",
		Long: "Ls lists consumer groups and the records that they have not finished: WAITING were never handed out, IN FLIGHT are with a consumer or\n" +
			"delayed, OWED are to be handed out again. OLDEST is the age of the oldest of them. LOST were taken by retention or damage before.",
		Args:              withArgs(1, 1, "the name of a stream"),
		Annotations:       map[string]string{outputs: lists},
		ValidArgsFunction: a.completeStream,
		RunE: func(cmd *cobra.Command, args []string) error {
			c := a.adminClient(cmd, reads)
			all, err := listAll[api.Group](cmd.Context(), c, a.streams(args[0])+"/groups", url.Values{})
			if err != nil {
				return explainRefusal(err, "the groups cannot be listed", "stream", args[0])
			}
			if len(all) == 0 && !a.asData() {
				_, err := fmt.Fprintf(a.stderr, "No groups of stream %s at %s. Create one: `felix group create %[1]s mail`\n", args[0], c.at)
				return err
			}
			return printList(a, all, append([]string{"GROUP"}, groupHead...), 0, noHeaders, func(g api.Group) []string {
				return append([]string{g.Group}, groupCountTexts(g.GroupCounts)...)
			})
		},
	}
	cmd.Flags().BoolVar(&noHeaders, "no-headers", false, "leave the heading out")
	return cmd
}

func (a *app) groupDescribeCommand() *cobra.Command {
	return a.onGroup("describe", "Show where a consumer group stands in each shard", reads, func(cmd *cobra.Command, c *adminClient, path, stream, name string) error {
		var g api.Group
		if _, err := c.do(cmd.Context(), http.MethodGet, path, nil, &g); err != nil {
			return explainGroup(err, "was not found", stream, name)
		}
		if a.asData() {
			return a.printData(g)
		}
		if err := printTable(a.stdout, nil, [][]string{{"group", g.Group}, {"stream", stream}, {"broker", c.at}, {"settings", groupSettingsText(g)}}); err != nil {
			return err
		}
		var rows [][]string
		for _, s := range g.Shards {
			rows = append(rows, append([]string{strconv.Itoa(int(s.Shard)), strconv.FormatUint(s.Position, 10), strconv.FormatUint(s.Tail, 10)}, groupCountTexts(s.GroupCounts)...))
		}
		if len(rows) > 1 {
			rows = append(rows, append([]string{"all", "", ""}, groupCountTexts(g.GroupCounts)...))
		}
		fmt.Fprintln(a.stdout)
		return printTable(a.stdout, append([]string{"SHARD", "POSITION", "TAIL"}, groupHead...), rows)
	})
}

// explainGroup is explainRefusal about a group.
func explainGroup(err error, what, stream, group string) error {
	err = explainRefusal(err, fmt.Sprintf("group %q of stream %q %s", group, stream, what), "stream", stream)
	if p, ok := errors.AsType[*problem](err); ok && strings.HasPrefix(p.why, "group ") {
		p.next = "`felix group ls " + stream + "`"
	}
	return err
}

func (a *app) groupSeekCommand() *cobra.Command {
	var to string
	var shard uint32
	cmd := a.onGroup("seek", "Have a consumer group go on somewhere else", writes, func(cmd *cobra.Command, c *adminClient, path, stream, name string) error {
		body := map[string]any{}
		if err := startOf(cmd, "to", to, body); err != nil {
			return err
		}
		if cmd.Flags().Changed("shard") {
			body["shard"] = shard
		}
		var g api.Group
		if _, err := c.do(cmd.Context(), http.MethodPost, path+"/seek", body, &g); err != nil {
			return explainGroup(err, "was not moved", stream, name)
		}
		return a.print(g, "group %s of stream %s goes on at %s; records that wait for it: %s\n", name, stream, to, humanize.Comma(int64(g.Lag)))
	})
	cmd.Long = "Seek moves a group. What its consumers hold is theirs no more; dead letters stay."
	cmd.Example = "  felix group seek orders mail --to latest\n  felix group seek orders mail --to -2h"
	cmd.Flags().StringVar(&to, "to", "", "latest, earliest, an offset (on several shards with --shard), a time (RFC 3339), or a time ago such as -10m")
	cmd.Flags().Uint32Var(&shard, "shard", 0, "only this shard (default all)")
	return cmd
}

func (a *app) groupRemoveCommand() *cobra.Command {
	var yes bool
	cmd := a.onGroup("rm", "Remove a consumer group with its dead letters", writes, func(cmd *cobra.Command, c *adminClient, path, stream, name string) error {
		if !yes {
			if err := a.confirm(cmd, name, fmt.Sprintf("group %s of stream %s at %s with its dead letters", name, stream, c.at)); err != nil {
				return err
			}
		}
		if _, err := c.do(cmd.Context(), http.MethodDelete, path, nil, nil); err != nil {
			return explainGroup(err, "was not removed", stream, name)
		}
		return a.print(struct {
			Removed string `json:"removed"`
			Broker  string `json:"broker"`
		}{name, c.at}, "removed group %s of stream %s at %s\n", name, stream, c.at)
	})
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "do not ask")
	return cmd
}

func (a *app) deadLettersCommand() *cobra.Command {
	ls := a.onGroup("ls", "List the records that a group has given up", reads, func(cmd *cobra.Command, c *adminClient, path, stream, name string) error {
		all, err := listAll[deadLetter](cmd.Context(), c, path+"/dead-letters", url.Values{})
		if err != nil {
			return explainGroup(err, "has no list of dead letters", stream, name)
		}
		if len(all) == 0 && !a.asData() {
			_, err := fmt.Fprintf(a.stderr, "No dead letters of group %s of stream %s at %s\n", name, stream, c.at)
			return err
		}
		return printList(a, all, []string{"SHARD", "OFFSET", "ATTEMPTS", "REASON", "TIME", "PAYLOAD"}, 0, false, func(d deadLetter) []string {
			return []string{strconv.Itoa(int(d.Shard)), strconv.FormatUint(d.Offset, 10), strconv.Itoa(int(d.Attempts)), cmp.Or(d.Reason, "-"),
				cmp.Or(d.Time, "-"), d.beginning()}
		})
	})
	ls.Annotations[outputs] = lists
	return group("dead-letters", "Look at the records that a consumer group has given up, and settle them", ls,
		a.unlistCommand("redrive", "Hand dead letters out again", "redriven"), a.unlistCommand("discard", "Forget dead letters", "discarded"))
}

// beginning is as much of the payload as a table has room for.
func (d *deadLetter) beginning() string {
	const most = 60
	if d.Payload == nil {
		return fmt.Sprintf("(%s, not text)", bytesText(int64(len(d.PayloadBase64))))
	}
	text := []rune(oneLine(*d.Payload))
	if len(text) > most {
		return string(text[:most]) + "..."
	}
	return string(text)
}

// unlistCommand takes dead letters off the list.
func (a *app) unlistCommand(verb, short, done string) *cobra.Command {
	var all bool
	var shard uint32
	var offset uint64
	cmd := a.onGroup(verb, short, writes, func(cmd *cobra.Command, c *adminClient, path, stream, name string) error {
		body := map[string]any{"all": true}
		if one := cmd.Flags().Changed("offset"); one == all {
			return usage(cmd, "give --offset with --shard for one dead letter, or --all")
		} else if one {
			body = map[string]any{"shard": shard, "offset": offset}
		} else if cmd.Flags().Changed("shard") {
			body["shard"] = shard
		}
		var changed struct {
			Changed int `json:"changed"`
		}
		if _, err := c.do(cmd.Context(), http.MethodPost, path+"/dead-letters/"+verb, body, &changed); err != nil {
			return explainGroup(err, "keeps its dead letters", stream, name)
		}
		return a.print(changed, "%s %s of group %s\n", done, count(changed.Changed, "dead letter"), name)
	})
	flags := cmd.Flags()
	flags.BoolVar(&all, "all", false, "all of them")
	flags.Uint64Var(&offset, "offset", 0, "the one with this offset")
	flags.Uint32Var(&shard, "shard", 0, "of this shard")
	return cmd
}
