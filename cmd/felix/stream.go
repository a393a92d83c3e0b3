package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/charmbracelet/x/term"
	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rest"
	"felix/cmd/internal/settings"
)

func (a *app) streamCommand() *cobra.Command {
	return parentCommand("stream", "Manage streams",
		a.streamCreateCommand(), a.streamListCommand(), a.streamShowCommand(), a.streamSetCommand(),
		a.streamTrimCommand(), a.streamClearCommand(), a.removeResourceCommand("stream", "records"))
}

// streamSubcommand returns a command that takes a stream name as its only argument.
func (a *app) streamSubcommand(use, short string, run func(cmd *cobra.Command, name string) error) *cobra.Command {
	return a.resourceSubcommand("stream", use, short, run)
}

// resourceSubcommand returns a command that takes the name of a stream or a cache as its only
// argument. kind is "stream" or "cache".
func (a *app) resourceSubcommand(kind, use, short string, run func(cmd *cobra.Command, name string) error) *cobra.Command {
	return &cobra.Command{
		Use:               use,
		Short:             short,
		Args:              requireArgCount(1, 1, "the name of a "+kind),
		Annotations:       map[string]string{outputFormatsAnnotation: "table json yaml"},
		ValidArgsFunction: a.resourceNameCompleter(kind),
		RunE:              func(cmd *cobra.Command, args []string) error { return run(cmd, args[0]) },
	}
}

// streamSettingFlags holds the flags that `stream create` and `stream set` share. An empty string
// means that the flag was not set.
type streamSettingFlags struct {
	fsyncMode, slowSubscriberPolicy, maxLag, dedupWindow string
	retentionBytes, retentionAge, retainUntilSettledBy   string
	timestampType                                        string
	compression                                          string
	compaction                                           compactionFlags
	tiering                                              tieringFlags
}

func (p *streamSettingFlags) addFlags(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&p.fsyncMode, "fsync", "",
		"when records are synced to disk: on_commit, periodic or none (default for a new stream: the broker's fsync_mode)")
	flags.StringVar(&p.slowSubscriberPolicy, "on-slow", "",
		"policy when a subscriber's queue is full: catch_up, drop_new, drop_old or block "+
			"(default for a new stream: catch_up, or drop_new with --memory)")
	flags.StringVar(&p.retentionAge, "retention", "",
		"maximum age of records, such as 12h, 7d or forever; 0 uses the broker's setting")
	flags.StringVar(&p.retainUntilSettledBy, "retention-settled", "",
		"delete records once all of these consumer groups have settled them, such as mail,audit; 0 turns this off")
	flags.StringVar(&p.maxLag, "max-lag", "", "subscriber lag above which a problem is reported; 0 uses the default of 1m")
	flags.StringVar(&p.dedupWindow, "dedup-window", "",
		"how long a message ID is remembered to drop duplicates, at most 24h; 0 uses the default of 2m")
	flags.StringVar(&p.compression, "compression", "",
		"how new records are stored: zstd, lz4, snappy, gzip, uncompressed or producer (default for a new stream: producer)")
	flags.StringVar(&p.retentionBytes, "retention-bytes", "",
		"maximum size of each shard, such as 10GiB or unlimited; 0 uses the broker's setting")
	flags.StringVar(&p.timestampType, "timestamp-type", "",
		"timestamp that Kafka clients see for new records: CreateTime (the default) or LogAppendTime")
	p.compaction.addFlags(cmd)
	p.tiering.addFlags(cmd)
}

// addToRequest validates the flags that were set and adds them to a request body. The API replaces
// retention as a whole, so limits without a flag are taken from currentRetention.
func (p *streamSettingFlags) addToRequest(
	cmd *cobra.Command, body map[string]any, currentRetention func() (*api.Retention, error),
) error {
	err := cmp.Or(
		addChoice(cmd, body, "on_slow", "on-slow", "catch_up", "drop_new", "drop_old", "block"),
		addChoice(cmd, body, "fsync_mode", "fsync", "on_commit", "periodic", "none"),
		addChoice(cmd, body, "compression", "compression", "zstd", "lz4", "snappy", "gzip", "uncompressed", "producer"),
	)
	if err != nil {
		return err
	}
	if lag, ok := parseAge(p.maxLag); ok {
		body["max_lag_seconds"] = int64(lag.Seconds())
	} else if p.maxLag != "" {
		return usageError(cmd, fmt.Sprintf("invalid --max-lag %q; use a duration in whole seconds, such as 30s or 25h", p.maxLag))
	}
	switch p.timestampType {
	case "":
	case "CreateTime", "LogAppendTime":
		body["log_append_time"] = p.timestampType == "LogAppendTime"
	default:
		return usageError(cmd,
			fmt.Sprintf("invalid --timestamp-type %q; use CreateTime or LogAppendTime", p.timestampType))
	}
	if window, ok := parseAge(p.dedupWindow); ok {
		body["dedup_window_seconds"] = int64(window.Seconds())
	} else if p.dedupWindow != "" {
		return usageError(cmd,
			fmt.Sprintf("invalid --dedup-window %q; use a duration in whole seconds, such as 30s or 1h", p.dedupWindow))
	}
	unlimitedAge, unlimitedSize := p.retentionAge == "forever", p.retentionBytes == "unlimited"
	size, err := humanize.ParseBytes(p.retentionBytes)
	if err != nil && p.retentionBytes != "" && !unlimitedSize {
		return usageError(cmd, fmt.Sprintf("invalid --retention-bytes %q; use a size such as 1073741824 or 1GiB",
			p.retentionBytes))
	}
	age, ok := parseAge(p.retentionAge)
	if !ok && p.retentionAge != "" && !unlimitedAge {
		return usageError(cmd, fmt.Sprintf("invalid --retention %q; use a duration in whole seconds, such as 90m, 12h or 7d",
			p.retentionAge))
	}
	setsLimit := size > 0 || age > 0 || p.retainUntilSettledBy != "" && p.retainUntilSettledBy != "0"
	if err := p.compaction.addToRequest(cmd, body, setsLimit); err != nil {
		return err
	}
	if err := p.tiering.addToRequest(cmd, body); err != nil {
		return err
	}
	if p.retentionBytes == "" && p.retentionAge == "" && p.retainUntilSettledBy == "" {
		return nil
	}
	retention := api.Retention{}
	if before, err := currentRetention(); err != nil {
		return err
	} else if before != nil {
		retention = *before
	}
	if p.retentionBytes != "" {
		retention.MaxSizeBytes, retention.UnlimitedSize = size, unlimitedSize
	} else if unlimitedAge && retention.MaxSizeBytes == 0 {
		retention.UnlimitedSize = true // otherwise the broker's size limit would still delete records
	} else if ok && age == 0 && retention.UnlimitedAge {
		retention.UnlimitedSize = false // 0 undoes both parts of forever
	}
	if p.retentionAge != "" {
		retention.MaxAgeSeconds, retention.UnlimitedAge = uint64(age/time.Second), unlimitedAge
	}
	if p.retainUntilSettledBy != "" {
		retention.SettledByGroups = nil
		if p.retainUntilSettledBy != "0" {
			retention.SettledByGroups = strings.Split(p.retainUntilSettledBy, ",")
		}
	}
	body["retention"] = retention
	return nil
}

// addChoice copies the value of a flag to a field of a request body, unless it is empty. It must be one of the choices.
func addChoice(cmd *cobra.Command, body map[string]any, field, flag string, choices ...string) error {
	switch value, last := cmd.Flag(flag).Value.String(), len(choices)-1; {
	case slices.Contains(choices, value):
		body[field] = value
	case value != "":
		return usageError(cmd, fmt.Sprintf("invalid --%s %q; use %s or %s",
			flag, value, strings.Join(choices[:last], ", "), choices[last]))
	}
	return nil
}

// parseAge parses a non-negative duration in whole seconds. It also accepts days, as in "7d".
func parseAge(text string) (age time.Duration, ok bool) {
	if days, isDays := strings.CutSuffix(text, "d"); isDays {
		n, err := strconv.ParseUint(days, 10, 16)
		return time.Duration(n) * 24 * time.Hour, err == nil
	}
	age, err := time.ParseDuration(text)
	return age, err == nil && age >= 0 && age%time.Second == 0
}

func (a *app) streamCreateCommand() *cobra.Command {
	var shards uint32
	var memory, durable bool
	var p streamSettingFlags
	cmd := &cobra.Command{
		Use:   "create NAME",
		Short: "Create a stream",
		Long: `Create a stream. Records are stored on disk, or only in the broker's memory with --memory.
A missing tenant or namespace is created too.

For a stream on disk, --fsync selects the durability of an acknowledged record:
  on_commit  the record is synced before the ack and survives a power failure
  periodic   the record is synced within 250 ms; a power failure before then can lose it
  none       the operating system decides when to sync the record
In all three modes, acknowledged records survive a crash of the broker process. A cluster ignores
--fsync and acknowledges a record once a quorum of replicas has synced it.

An in-memory stream keeps only the most recent records of each shard. The broker's setting
replay_ring_max_bytes limits their memory.`,
		Example: "  felix stream create orders --shards 8 --retention 7d\n" +
			"  felix stream create users --compact\n" +
			"  felix stream create events --tiered --local-max-age 6h --retention 365d\n" +
			"  felix stream create prices --shards 8 --memory --on-slow drop_old",
		Args:        requireArgCount(1, 1, "the name of a stream"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"},
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case memory && durable:
				return usageError(cmd, "--memory and --durable cannot be combined")
			case memory && p.slowSubscriberPolicy == "catch_up":
				return usageError(cmd,
					"an in-memory stream has no log to catch up from; set --on-slow to drop_new, drop_old or block")
			case memory && p.retainUntilSettledBy != "":
				return usageError(cmd, "an in-memory stream has no consumer groups; omit --retention-settled or --memory")
			case memory && p.fsyncMode != "":
				return usageError(cmd, "an in-memory stream is never synced to disk; omit --fsync or --memory")
			}
			body := map[string]any{"stream": args[0], "shards": shards, "durable": !memory}
			if err := addChoice(cmd, body, "routing", "routing", "modulo", "jump_hash"); err != nil {
				return err
			}
			if err := p.addToRequest(cmd, body, func() (*api.Retention, error) { return nil, nil }); err != nil {
				return err
			}
			c := a.newAdminClient(cmd, writeAccess)
			var created api.Stream
			text, err := a.createResource(cmd.Context(), c, "stream", args[0], body, &created)
			if err != nil {
				return err
			}
			return a.printDataOrText(created, "%s (%s, %s, on slow subscribers: %s)\n",
				text, pluralize(int(created.Shards), "shard"), formatStorage(created), created.OnSlow)
		},
	}
	flags := cmd.Flags()
	flags.Uint32Var(&shards, "shards", 1, "number of shards; stream set can raise it later, except with --compact")
	flags.BoolVar(&durable, "durable", false, "keep records on disk (default)")
	flags.BoolVar(&memory, "memory", false, "keep records in memory only; they are lost when the broker stops")
	flags.String("routing", "", "how keys are mapped to shards: modulo or jump_hash (default modulo)")
	p.addFlags(cmd)
	return cmd
}

// resourceRoutes has the routes that streams and caches have in common, by kind.
var resourceRoutes = map[string]struct{ list, create, get, remove *rest.Route }{
	"stream": {rest.ListStreams.Route, rest.CreateStream.Route, rest.GetStream.Route, rest.DeleteStream.Route},
	"cache":  {rest.ListCaches.Route, rest.CreateCache.Route, rest.GetCache.Route, rest.DeleteCache.Route},
}

// inNamespace returns the target of a route for the current namespace, or for the named object in it.
func (a *app) inNamespace(route *rest.Route, name ...string) rest.Target {
	return rest.Target{Route: route, Names: append([]string{a.tenant, a.namespace}, name...)}
}

// createResource creates a stream or a cache and decodes the response into created. It also creates
// the tenant and namespace if they are missing. The returned text describes the result for the
// user.
func (a *app) createResource(
	ctx context.Context, c *adminClient, kind, name string, body map[string]any, created any,
) (text string, err error) {
	status, err := c.send(ctx, a.inNamespace(resourceRoutes[kind].create), body, created)
	if status == http.StatusNotFound {
		status, err = c.send(ctx, rest.CreateTenant.At().Target, api.Tenant{TenantID: a.tenant}, nil)
		// A user who may not create tenants already belongs to this tenant.
		if err != nil && status != http.StatusForbidden {
			return "", explainRejection(err, fmt.Sprintf("tenant %q was not created", a.tenant), kind, name)
		}
		if _, err := c.call(ctx, rest.CreateNamespace.At(a.tenant), api.Namespace{Namespace: a.namespace}); err != nil {
			return "", explainRejection(err, fmt.Sprintf("namespace %q was not created", a.namespace), kind, name)
		}
		fmt.Fprintf(a.stderr, "felix: created namespace %s of tenant %s\n", a.namespace, a.tenant)
		status, err = c.send(ctx, a.inNamespace(resourceRoutes[kind].create), body, created)
	}
	if err != nil {
		err = explainRejection(err, fmt.Sprintf("%s %q was not created", kind, name), kind, name)
		if p, ok := errors.AsType[*userError](err); ok && status == http.StatusBadRequest && p.exitCode == exitUsage {
			p.hint = "`felix " + kind + " create --help`"
		}
		return "", err
	}
	if status == http.StatusOK {
		return fmt.Sprintf("%s %s already exists at %s", kind, name, c.brokerAddr), nil
	}
	return fmt.Sprintf("created %s %s at %s", kind, name, c.brokerAddr), nil
}

func (a *app) streamListCommand() *cobra.Command {
	cmd := listCommand("List the streams in the namespace", func(cmd *cobra.Command, _ []string) error {
		c := a.newAdminClient(cmd, readAccess)
		all, err := c.list(cmd.Context(), rest.ListStreams.At(a.tenant, a.namespace))
		if err != nil {
			return explainRejection(err, "cannot list streams", "stream", "")
		}
		emptyMessage := fmt.Sprintf("No streams in namespace %s of tenant %s at %s. "+
			"Create one: `felix stream create orders --shards 8`", a.namespace, a.tenant, c.brokerAddr)
		head := []string{"STREAM", "SHARDS", "RECORDS", "SIZE", "STORAGE", "FSYNC", "ON SLOW", "ROUTING", "RETENTION",
			"FIRST", "LAST", "OLDEST", "NEWEST"}
		return printList(a, cmd, all, emptyMessage, head, 4, func(s api.Stream) []string {
			contents := streamContentsCells(s.Contents)
			row := append([]string{s.Stream, strconv.Itoa(int(s.Shards))}, contents[:2]...)
			row = append(row, storageKind(s), cmp.Or(s.FsyncMode, "-"), s.OnSlow,
				formatRouting(s), formatRetention(s))
			return append(row, contents[2:]...)
		})
	})
	cmd.Annotations[outputFormatsAnnotation] = listOutputFormats
	return cmd
}

func (a *app) streamShowCommand() *cobra.Command {
	return a.streamSubcommand("show NAME", "Show a stream's settings and the contents of its shards",
		func(cmd *cobra.Command, name string) error {
			c := a.newAdminClient(cmd, readAccess)
			s, err := a.getStream(cmd.Context(), c, name)
			if err != nil {
				return err
			}
			if a.isStructuredOutput() {
				return a.printStructured(s)
			}
			err = printTable(a.stdout, nil, append([][]string{
				{"stream", s.Stream},
				{"broker", c.brokerAddr},
				{"namespace", a.namespace},
				{"tenant", a.tenant},
				{"shards", strconv.Itoa(int(s.Shards))},
				{"storage", storageKind(s)},
				{"fsync", cmp.Or(s.FsyncMode, "-")},
				{"ack", formatAckRule(s)},
				{"on slow", s.OnSlow},
				{"routing", formatRouting(s)},
				{"retention", formatRetention(s)},
				{"max lag", effectiveMaxLag(s).String()},
				{"dedup", cmp.Or(health.Seconds(s.DedupWindowSeconds), defaultDedupWindow).String()},
				{"codec", formatCompression(s)},
			}, slices.Concat(cleanupRows(s), tieringRows(s), topicSettingRows(s))...))
			if err != nil || s.Contents == nil {
				return err
			}
			fmt.Fprintln(a.stdout)
			return a.printShardContents(s)
		})
}

// printShardContents prints a table of the stream's shards, with a total if there are several.
func (a *app) printShardContents(s api.Stream) error {
	head := []string{"SHARD", "RECORDS", "SIZE", "FIRST", "LAST", "OLDEST", "NEWEST"}
	if s.Contents.UncompactedBytes > 0 || !s.Contents.LastCompaction.IsZero() {
		head = append(head, "UNCOMPACTED", "LAST PASS")
	}
	row := func(name string, c *api.StreamContents) []string {
		cells := append([]string{name}, streamContentsCells(c)...)
		cells = append(cells, formatBytes(c.UncompactedBytes), formatAppendTime(c.LastCompaction.Truncate(time.Second)))
		return cells[:len(head)]
	}
	var rows [][]string
	for i := range s.ShardContents {
		rows = append(rows, row(strconv.Itoa(i), &s.ShardContents[i]))
	}
	if len(rows) > 1 {
		rows = append(rows, row("all", s.Contents))
	}
	if err := printTable(a.stdout, head, rows); err != nil {
		return err
	}
	for i, c := range s.ShardContents {
		if c.LastStableOffset != nil {
			fmt.Fprintf(a.stdout, "Shard %d has an open transaction from offset %d on; see `felix transaction ls`.\n",
				i, *c.LastStableOffset)
		}
	}
	return nil
}

// formatCompression returns a stream's compression setting, and its ratio if it has compressed records.
func formatCompression(s api.Stream) string {
	if !s.Durable {
		return "-"
	}
	setting := cmp.Or(s.Compression, "producer")
	if c := s.Contents; c != nil && c.SavedBytes > 0 {
		return fmt.Sprintf("%s; compression ratio %.1f (%s uncompressed)", setting,
			health.CompressionRatio(c.Bytes, c.SavedBytes), formatBytes(c.Bytes+c.SavedBytes))
	}
	return setting
}

// topicSettingRows returns a table row for each setting that a Kafka client has stored with the stream.
func topicSettingRows(s api.Stream) (rows [][]string) {
	if s.LogAppendTime {
		rows = append(rows, []string{"kafka", "message.timestamp.type=LogAppendTime"})
	}
	if s.MaxMessageBytes > 0 {
		rows = append(rows, []string{"kafka", "max.message.bytes=" + strconv.Itoa(s.MaxMessageBytes)})
	}
	for _, setting := range s.TopicConfig {
		rows = append(rows, []string{"kafka", setting})
	}
	return rows
}

// streamContentsCells returns six table cells for a stream or a shard: the record count, the size,
// the first and last offset, and the append times of the first and last record.
func streamContentsCells(h *api.StreamContents) []string {
	switch {
	case h == nil:
		return []string{"-", "-", "-", "-", "-", "-"}
	case h.Records == 0 && (h.Bytes == 0 || h.FirstOffset == h.NextOffset):
		return []string{"0", formatBytes(h.Bytes), "-", "-", "-", "-"}
	}
	last := *cmp.Or(h.LastOffset, new(h.NextOffset-1))
	return []string{humanize.Comma(int64(h.Records)), formatBytes(h.Bytes + h.TieredBytes), strconv.FormatUint(h.FirstOffset, 10),
		strconv.FormatUint(last, 10), formatAppendTime(h.FirstTime), formatAppendTime(h.LastTime)}
}

// formatAppendTime formats the append time of a record for a table.
func formatAppendTime(t time.Time) string {
	if t.IsZero() {
		return "-"
	}
	return t.Format(time.RFC3339Nano)
}

// getStream fetches the named stream's settings and size from the admin API.
func (a *app) getStream(ctx context.Context, c *adminClient, name string) (s api.Stream, err error) {
	err = a.getResource(ctx, c, "stream", name, &s)
	return s, err
}

// getResource fetches the named stream or cache and decodes it into out.
func (a *app) getResource(ctx context.Context, c *adminClient, kind, name string, out any) error {
	_, err := c.send(ctx, a.inNamespace(resourceRoutes[kind].get, name), nil, out)
	return explainRejection(err, fmt.Sprintf("%s %q was not found", kind, name), kind, name)
}

func (a *app) streamSetCommand() *cobra.Command {
	var p streamSettingFlags
	var shards uint32
	cmd := a.streamSubcommand("set NAME", "Change a stream's settings", func(cmd *cobra.Command, name string) error {
		setsShards := cmd.Flags().Changed("shards")
		if p == (streamSettingFlags{}) && !setsShards && !cmd.Flags().Changed("compact") && !cmd.Flags().Changed("tiered") {
			return usageError(cmd, "no setting to change; specify --fsync, --on-slow, --max-lag, --retention, "+
				"--retention-bytes, --retention-settled, --dedup-window, --compression, --compact, "+
				"--tiered, --timestamp-type or --shards")
		}
		c := a.newAdminClient(cmd, writeAccess)
		body := map[string]any{}
		if setsShards {
			body["shards"] = shards
		}
		err := p.addToRequest(cmd, body, func() (*api.Retention, error) {
			s, err := a.getStream(cmd.Context(), c, name)
			return s.Retention, err
		})
		if err != nil {
			return err
		}
		var changed api.Stream
		d := deletion{
			target: a.inNamespace(rest.PatchStream.Route, name), body: body, name: name, subject: "stream " + name,
		}
		if body["retention"] != nil || body["compaction"] != nil {
			err = a.sendConfirmed(cmd, c, d, &changed)
		} else {
			_, err = c.send(cmd.Context(), d.target, body, &changed)
		}
		if err != nil {
			return explainRejection(err, fmt.Sprintf("stream %q was not changed", name), "stream", name)
		}
		return a.printDataOrText(changed,
			"changed stream %s at %s (%s, %s, on slow subscribers: %s, max lag: %v, retention: %s)\n",
			changed.Stream, c.brokerAddr, pluralize(int(changed.Shards), "shard"),
			formatStorage(changed), changed.OnSlow,
			effectiveMaxLag(changed), formatRetention(changed))
	})
	cmd.Long = "Change a stream's settings. --fsync applies to new records and --on-slow to new subscriptions.\n" +
		"Retention applies immediately, so a change that deletes records needs a confirmation.\n" +
		"--compact=false ends compaction by key. The stream's retention, or the broker's, then applies.\n" +
		"--shards adds shards. Keys then map to other shards, so the records of a key are not ordered\n" +
		"across the change. The shard count cannot shrink. A compacted stream cannot gain shards, and a\n" +
		"stream that has gained shards cannot be compacted."
	cmd.Example = "  felix stream set orders --retention 7d --retention-bytes 10GiB\n  felix stream set orders --fsync periodic\n" +
		"  felix stream set orders --shards 16"
	cmd.Flags().Uint32Var(&shards, "shards", 0, "new number of shards; can only grow")
	p.addFlags(cmd)
	return addYesFlag(cmd)
}

// A removalResult is the JSON output after the removal of a stream, a cache, a group or a subscription.
type removalResult struct {
	Removed string `json:"removed"`
	Broker  string `json:"broker"`
}

// removeResourceCommand returns the rm command for streams or caches. contents names the data that
// is deleted with the resource.
func (a *app) removeResourceCommand(kind, contents string) *cobra.Command {
	var dryRun bool
	short := "Remove a " + kind + " and its " + contents
	cmd := a.resourceSubcommand(kind, "rm NAME", short, func(cmd *cobra.Command, name string) error {
		c := a.newAdminClient(cmd, writeAccess)
		d := deletion{
			target: a.inNamespace(resourceRoutes[kind].remove, name), name: name, subject: kind + " " + name,
			isRemoval: true,
		}
		if kind == "cache" {
			d.body = api.CacheDeletion{Cache: name}
		}
		if dryRun {
			impact, err := d.preview(cmd, c)
			if err != nil {
				return explainRejection(err, fmt.Sprintf("%s %q was not examined", kind, name), kind, name)
			}
			return a.printDataOrText(impact, "%s\n%s", d.describe(c, &impact), dryRunNotice)
		}
		if err := a.sendConfirmed(cmd, c, d, nil); err != nil {
			return explainRejection(err, fmt.Sprintf("%s %q was not removed", kind, name), kind, name)
		}
		return a.printDataOrText(removalResult{name, c.brokerAddr}, "removed %s %s at %s\n", kind, name, c.brokerAddr)
	})
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "show what would be removed, without removing it")
	return addYesFlag(cmd)
}

func (a *app) streamTrimCommand() *cobra.Command {
	var before string
	var shard uint32
	run := func(cmd *cobra.Command, name string) error {
		body := map[string]any{}
		c := a.newAdminClient(cmd, writeAccess)
		if offset, err := strconv.ParseUint(before, 10, 64); err == nil {
			body["before_offset"] = offset
		} else if age, ok := parseAge(before); ok {
			now, err := c.brokerNow(cmd.Context())
			if err != nil {
				return err
			}
			body["before_time"] = now.Add(-age)
		} else if at, err := time.Parse(time.RFC3339, before); err == nil {
			body["before_time"] = at
		} else {
			return usageError(cmd, fmt.Sprintf(
				"invalid --before %q; use an offset or an age in whole seconds, such as 120000, 12h or 7d", before))
		}
		if cmd.Flags().Changed("shard") {
			body["shard"] = shard
		}
		return a.trimStream(cmd, c, name, body)
	}
	cmd := a.streamSubcommand("trim NAME --before AGE|OFFSET", "Delete the oldest records of a stream", run)
	cmd.Long = "Delete the records that are older than an age or below an offset. Offsets are not reused.\n" +
		"An in-memory stream deletes only whole batches, so it may keep a few more records."
	cmd.Example = "  felix stream trim orders --before 7d\n  felix stream trim orders --before 120000 --shard 3"
	cmd.Flags().StringVar(&before, "before", "",
		"delete records before this age (such as 12h or 7d), time (RFC 3339) or offset")
	cmd.Flags().Uint32Var(&shard, "shard", 0, "apply to this shard only (default: all shards)")
	return addYesFlag(cmd)
}

func (a *app) streamClearCommand() *cobra.Command {
	run := func(cmd *cobra.Command, name string) error {
		return a.trimStream(cmd, a.newAdminClient(cmd, writeAccess), name, map[string]any{"all": true})
	}
	return addYesFlag(a.streamSubcommand("clear NAME", "Delete all records of a stream and keep the stream", run))
}

// trimStream sends a trim request and prints how many records remain.
func (a *app) trimStream(cmd *cobra.Command, c *adminClient, name string, body map[string]any) error {
	var s api.Stream
	d := deletion{
		target: a.inNamespace(rest.TrimStream.Route, name), body: body, name: name, subject: "stream " + name,
	}
	if err := a.sendConfirmed(cmd, c, d, &s); err != nil {
		return explainRejection(err, fmt.Sprintf("stream %q was not trimmed", name), "stream", name)
	}
	left := streamContentsCells(s.Contents)
	return a.printDataOrText(s, "trimmed stream %s at %s; records left: %s (%s)\n", name, c.brokerAddr, left[0], left[1])
}

// prompt prints a question to standard error and returns the next line of standard input, without
// surrounding space.
func (a *app) prompt(question string) string {
	fmt.Fprint(a.stderr, question)
	input, _ := bufio.NewReader(a.stdin).ReadString('\n')
	return strings.TrimSpace(input)
}

// checkAutoCreate guards against creating a stream or cache by a typo, before a request that makes
// the broker create it. If the resource does not exist but a similar name does, it asks an
// interactive user for confirmation. The caller calls reportCreated after that request, which prints
// a notice if the resource was created. The check is skipped if the admin listener is unavailable.
func (a *app) checkAutoCreate(cmd *cobra.Command, kind, name string) (reportCreated func(), err error) {
	ctx, cancel := context.WithTimeout(cmd.Context(), time.Second)
	defer cancel()
	c := a.newAdminClient(cmd, writeAccess)
	if status, _ := c.send(ctx, a.inNamespace(resourceRoutes[kind].get, name), nil,
		nil); status != http.StatusNotFound {
		return func() {}, nil
	}
	if a.interactive {
		near := settings.MostSimilar(name, a.listResourceNames(ctx, c, kind))
		question := fmt.Sprintf("There is no %s %s at %s, but %s exists. Continue with %s? [y/N] ",
			kind, name, c.brokerAddr, near, name)
		if near != "" && !strings.HasPrefix(strings.ToLower(a.prompt(question)), "y") {
			return nil, &userError{
				exitFailure, fmt.Sprintf("%s %q was not used", kind, name),
				fmt.Sprintf("it does not exist, but %s %q does", kind, near), "retry with " + kind + " " + near,
			}
		}
	}
	return sync.OnceFunc(func() {
		var s api.Stream // a cache also has the fields that are shown
		if a.getResource(cmd.Context(), c, kind, name, &s) == nil {
			fmt.Fprintf(a.stderr, "felix: created %s %s (%s, %s)\n",
				kind, name, pluralize(int(s.Shards), "shard"), formatStorage(s))
		}
	}), nil
}

// isTerminal reports whether a standard stream is a terminal.
func isTerminal(r any) bool {
	f, ok := underlyingFile(r)
	if !ok {
		return false
	}
	return term.IsTerminal(f.Fd())
}

// completeStreamName provides shell completion for stream names.
func (a *app) completeStreamName(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
	return a.resourceNameCompleter("stream")(cmd, args, prefix)
}

// resourceNameCompleter returns a shell completion function for stream or cache names. The function
// ignores all errors.
func (a *app) resourceNameCompleter(kind string) func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
	return func(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
		const nothing = cobra.ShellCompDirectiveNoFileComp
		if len(args) > 0 || cmd.Root().PersistentPreRunE(cmd, nil) != nil {
			return nil, nothing
		}
		a.stderr = io.Discard
		c := a.newAdminClient(cmd, readAccess)
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		return a.listResourceNames(ctx, c, kind), nothing
	}
}

// listResourceNames returns the names of all streams or caches in the namespace, or nil on error.
func (a *app) listResourceNames(ctx context.Context, c *adminClient, kind string) (names []string) {
	all, _ := c.listAs[map[string]any](ctx, a.inNamespace(resourceRoutes[kind].list))
	for _, one := range all {
		// The JSON key of the name is "stream" or "cache".
		names = append(names, fmt.Sprint(one[kind]))
	}
	return names
}

func storageKind(s api.Stream) string {
	if isTiered(s) {
		return "tiered"
	}
	if s.Durable {
		return "disk"
	}
	return "memory"
}

// formatStorage returns "memory" for an in-memory stream, and "disk" with the fsync mode for a
// durable stream. It adds a compression setting and a cleanup policy other than the default.
func formatStorage(s api.Stream) string {
	if !s.Durable {
		return "memory"
	}
	text := "disk"
	if s.Compression != "" && s.Compression != "producer" {
		text += ", " + s.Compression
	}
	if policy := cleanupPolicy(s); policy != policyDelete {
		text += ", policy " + policy
	}
	if isTiered(s) {
		text += ", tiered"
	}
	return text + ", fsync " + s.FsyncMode
}

// formatAckRule says when a publish to the stream is acknowledged. The stream's consistency field is
// not used, because the broker stores that field without acting on it.
func formatAckRule(s api.Stream) string {
	const inCluster = "; in a cluster, after fsync on a quorum of replicas"
	switch {
	case !s.Durable:
		return "once the record is in memory; it is not replicated"
	case s.FsyncMode == "on_commit":
		return "after fsync" + inCluster
	}
	return "after the write, before fsync" + inCluster
}

func formatRouting(s api.Stream) string { return cmp.Or(s.Routing, "modulo") }

func formatRetention(s api.Stream) string {
	switch cleanupPolicy(s) {
	case policyCompact:
		return "latest per key"
	case policyCompactDelete:
		return "latest per key, " + formatRetentionLimits(s)
	}
	return formatRetentionLimits(s)
}

func formatRetentionLimits(s api.Stream) string {
	if s.Retention == nil {
		return "broker default"
	}
	var parts []string
	switch r := s.Retention; {
	case r.UnlimitedAge && r.UnlimitedSize && len(r.SettledByGroups) == 0:
		return "forever"
	case r.UnlimitedAge:
		parts = append(parts, "any age")
	}
	if n := s.Retention.MaxAgeSeconds; n > 0 {
		parts = append(parts, (time.Duration(n) * time.Second).String())
	}
	if n := s.Retention.MaxSizeBytes; n > 0 {
		parts = append(parts, humanize.IBytes(n))
	}
	if s.Retention.UnlimitedSize {
		parts = append(parts, "any size")
	}
	if groups := s.Retention.SettledByGroups; len(groups) > 0 {
		parts = append(parts, "until settled by "+strings.Join(groups, " and "))
	}
	return strings.Join(parts, ", ")
}

// defaultDedupWindow is the window of a stream whose api.Stream.DedupWindowSeconds is zero.
const defaultDedupWindow health.Seconds = 120

func effectiveMaxLag(s api.Stream) health.Seconds {
	return cmp.Or(health.Seconds(s.MaxLagSeconds), health.DefaultMaxLag)
}
