package main

import (
	"cmp"
	"context"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/charmbracelet/x/term"
	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rest"
	"felix/cmd/felix/top"
)

type topOptions struct {
	top.StatusRequest
	pastTime  string
	printOnce bool
}

func (a *app) topCommand() *cobra.Command {
	var o topOptions
	const short = "Show a live view of problems, streams, subscribers and brokers"
	cmd := simpleCommand("top", short, 0, func(cmd *cobra.Command, _ []string) error {
		return a.runTop(cmd, o)
	})
	cmd.Example = "  felix top\n  felix top --at 02:50\n  felix top --once --sort lag -o json"
	flags := cmd.Flags()
	flags.BoolVar(&o.printOnce, "once", false, "print the overview and exit (the default without a terminal)")
	flags.StringVar(&o.pastTime, "at", "", "show a past time, such as 02:50 (UTC), -20m or 2026-01-31T02:50:00+01:00")
	flags.StringVar(&o.NameSubstring, "find", "", "show only streams and subscribers whose name contains this text")
	flags.StringVar(&o.SortBy, "sort", "", "sort the rows by one of: "+strings.Join(health.SortOrders, ", "))
	return cmd
}

func (a *app) runTop(cmd *cobra.Command, o topOptions) (err error) {
	if o.pastTime != "" {
		o.HistoricalTime, err = parsePastTime(o.pastTime, time.Now())
	}
	if err := cmp.Or(err, o.Validate()); err != nil {
		return usageError(cmd, err.Error())
	}
	ctx, c := cmd.Context(), a.newAdminClient(cmd, readAccess)
	if a.isStructuredOutput() {
		status, err := c.fetchFullStatus(ctx, o.StatusRequest)
		if err != nil {
			return err
		}
		return a.printStructured(status)
	}
	config := top.Config{
		Terminal: a.outputTerminal(), ContextName: a.contextName,
		SearchText: o.NameSubstring, SortOrder: o.SortBy, HistoricalTime: o.HistoricalTime,
		FetchStatus: c.fetchStatusWithHistory,
	}
	if o.printOnce || config.Width == 0 || !isTerminal(a.stdin) {
		return top.PrintOnce(ctx, config, a.stdout)
	}
	terminal, _ := underlyingFile(a.stdout) // a terminal width is known only for a file
	return top.Run(ctx, config, a.stdin, terminal, a.environ)
}

// parsePastTime parses the value of --at. A time of day means its most recent occurrence in UTC,
// the time zone that top displays.
func parsePastTime(text string, now time.Time) (time.Time, error) {
	for _, layout := range []string{"15:04", time.TimeOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			year, month, day := now.UTC().Date()
			t = time.Date(year, month, day, t.Hour(), t.Minute(), t.Second(), 0, time.UTC)
			if t.After(now) {
				t = t.AddDate(0, 0, -1)
			}
			return t, nil
		}
	}
	if t, err := time.Parse(time.RFC3339, text); err == nil && !t.After(now) {
		return t, nil
	}
	if age, ok := parseAge(strings.TrimPrefix(text, "-")); ok && age > 0 && text[0] == '-' {
		return now.Add(-age), nil
	}
	return now, fmt.Errorf("invalid --at %q; use a past time such as 02:50 (UTC), -20m or 2026-01-31T02:50:00Z", text)
}

// outputTerminal returns the capabilities of standard output. It uses only the kernel and the
// environment, and never sends queries to the terminal.
func (a *app) outputTerminal() (t top.Terminal) {
	if f, ok := underlyingFile(a.stdout); ok && a.lookupEnv([]string{"TERM"}) != "dumb" {
		if width, height, err := term.GetSize(f.Fd()); err == nil {
			t.Width, t.Height = cmp.Or(width, 80), cmp.Or(height, 24) // a serial line has no size
			t.SupportsColour = a.lookupEnv([]string{"NO_COLOR"}) == ""
		}
	}
	locale := strings.ToLower(a.lookupEnv([]string{"LC_ALL", "LC_CTYPE", "LANG"}))
	t.ASCIIOnly = isTerminal(a.stdout) && !strings.Contains(locale, "utf")
	return t
}

func (c *adminClient) fetchStatus(ctx context.Context, r top.StatusRequest) (*health.Status, error) {
	query := url.Values{
		"tenant_id": {r.Tenant}, "namespace": {r.Namespace}, "stream": {r.Stream}, "find": {r.NameSubstring}, "sort": {r.SortBy},
		"offset": {strconv.Itoa(r.Offset)}, "limit": {strconv.Itoa(r.Limit)},
	}
	if r.OnlyGroups {
		query.Set("groups", "true")
	}
	if !r.HistoricalTime.IsZero() {
		query.Set("at", r.HistoricalTime.Format(time.RFC3339))
	}
	status := new(health.Status)
	_, err := c.send(ctx, rest.GetStatus.At().With(query).Target, nil, status)
	return status, err
}

// fetchFullStatus returns the status with all pages of streams and subscribers.
func (c *adminClient) fetchFullStatus(ctx context.Context, r top.StatusRequest) (*health.Status, error) {
	r.Limit = api.MaxPageSize
	all, err := c.fetchStatus(ctx, r)
	for r.Offset = r.Limit; err == nil && r.Offset < max(all.StreamCount, all.SubscriberCount); r.Offset += r.Limit {
		var page *health.Status
		page, err = c.fetchStatus(ctx, r)
		all.Streams = append(all.Streams, page.Streams...)
		all.Subscribers = append(all.Subscribers, page.Subscribers...)
	}
	return all, err
}

// fetchStatusWithHistory returns a status and the 15 minutes of history before it.
func (c *adminClient) fetchStatusWithHistory(
	ctx context.Context, r top.StatusRequest,
) (*health.Status, *health.HistoryRange, error) {
	status, err := c.fetchStatus(ctx, r)
	if err != nil {
		return nil, nil, err
	}
	span := new(health.HistoryRange)
	query := url.Values{"to": {status.Time.UTC().Format(time.RFC3339)}}
	_, err = c.send(ctx, rest.GetHistory.At().With(query).Target, nil, span)
	return status, span, err
}
