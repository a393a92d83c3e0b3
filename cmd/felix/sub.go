package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity/platform"
	"felix/client"
)

// flushDelay is how long a record may wait for others to be written with. A person does not notice it.
const flushDelay = 2 * time.Millisecond

// waitingAfter is how long a person sees nothing before sub says that it waits.
const waitingAfter = time.Second

// subOptions are the flags of sub.
type subOptions struct {
	stream   string
	from     string
	offset   uint64
	atOffset bool
	at       time.Time // zero: no time
	shard    uint32
	oneShard bool
	count    int
	last     int
	untilEnd bool
}

func (a *app) subCommand() *cobra.Command {
	var o subOptions
	cmd := &cobra.Command{
		Use:     "sub STREAM",
		Aliases: []string{"subscribe"},
		Short:   "Subscribe and print records as they come",
		Long: "Sub prints the records of all shards, or of one, as they come, until it is interrupted, has printed --count, or with --until-end what was there when it began.\n\n" +
			"Records that a slow subscriber missed are named on standard error.",
		Example:           "  felix sub orders --from earliest\n  felix sub orders --from -10m\n  felix sub orders --last 10 --until-end\n  felix sub orders --shard 3 --from 42 --count 10 -o json",
		Args:              withArgs(1, 1, "the name of a stream"),
		Annotations:       map[string]string{outputs: "raw json"},
		ValidArgsFunction: a.completeStream,
		RunE: func(cmd *cobra.Command, args []string) error {
			o.stream = args[0]
			o.oneShard = cmd.Flags().Changed("shard")
			if !o.parseFrom(time.Now()) {
				return usage(cmd, fmt.Sprintf("from %q is not one of latest, earliest, an offset, a time such as 2026-01-31T12:00:00Z or a time ago such as -10m", o.from))
			}
			if cmd.Flags().Changed("count") && o.count < 1 {
				return usage(cmd, fmt.Sprintf("count is %d; give a number from 1", o.count))
			}
			if cmd.Flags().Changed("last") && o.last < 1 {
				return usage(cmd, fmt.Sprintf("last is %d; give a number from 1", o.last))
			}
			if cmd.Flags().Changed("from") {
				if o.last > 0 {
					return usage(cmd, "--last and --from both say where to start; leave one of them out")
				}
			} else if o.untilEnd {
				o.from = "earliest"
			}
			return a.subscribe(cmd, o)
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&o.from, "from", "latest", "where to start: latest, earliest, an offset (on several shards with --shard), a time (RFC 3339), or a time ago such as -10m")
	flags.Uint32Var(&o.shard, "shard", 0, "only this shard")
	flags.IntVar(&o.last, "last", 0, "start this many records before the end of each shard")
	flags.IntVar(&o.count, "count", 0, "end after this many records")
	flags.BoolVar(&o.untilEnd, "until-end", false, "end after the records that are there now; --from is then earliest")
	return cmd
}

// parseFrom reads --from. A time ago counts from now.
func (o *subOptions) parseFrom(now time.Time) bool {
	if o.from == "latest" || o.from == "earliest" {
		return true
	}
	if offset, err := strconv.ParseUint(o.from, 10, 64); err == nil {
		o.offset, o.atOffset = offset, true
		return true
	}
	if ago, err := time.ParseDuration(o.from); err == nil && ago < 0 {
		o.at = now.Add(ago)
		return true
	}
	at, err := time.Parse(time.RFC3339, o.from)
	o.at = at
	return err == nil && !at.IsZero()
}

// subscribe prints records until there is a reason to stop.
func (a *app) subscribe(cmd *cobra.Command, o subOptions) error {
	ctx := cmd.Context()
	c, err := a.dial(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	used, err := a.firstUse(cmd, "stream", o.stream)
	if err != nil {
		return err
	}
	options, err := o.options(ctx, c)
	if err != nil {
		return err
	}
	var ends map[uint32]client.Offset
	if o.last > 0 || o.untilEnd {
		if ends, err = o.findEnds(ctx, c); err != nil {
			return err
		}
	}
	sub, err := o.begin(ctx, c, options, ends)
	if err != nil {
		if !o.at.IsZero() && errors.Is(err, client.ErrInvalid) {
			if p := explainClient(err); p != nil {
				p.next = fmt.Sprintf("`felix sub %s --from earliest`", o.stream)
				return p
			}
		}
		return err
	}
	defer sub.Close()
	used()

	return a.flowing(ctx, func(ctx context.Context, out *lateWriter) error { return a.printRecords(ctx, sub, o, ends, out) })
}

// flowing runs print until it returns, Ctrl-C ends it, or nobody reads its output any more.
func (a *app) flowing(ctx context.Context, print func(ctx context.Context, out *lateWriter) error) error {
	a.readerMayLeave = true
	reading, stop := context.WithCancel(ctx)
	defer stop()
	watched := watchReader(reading, a.stdout, stop)
	defer func() { stop(); <-watched }()
	out := newLateWriter(a.stdout, stop)
	err := print(reading, out)
	if closeErr := out.close(); err == nil {
		err = closeErr
	}
	if reading.Err() != nil && errors.Is(err, context.Canceled) {
		return nil // Ctrl-C, or nobody reads any more
	}
	return err
}

// options says where to start. An offset means one shard, so with several of them it must be named.
func (o subOptions) options(ctx context.Context, c *client.Client) ([]client.SubscribeOption, error) {
	var options []client.SubscribeOption
	if o.oneShard {
		options = append(options, client.Shard(o.shard))
	}
	switch {
	case o.atOffset && !o.oneShard:
		info, err := c.StreamInfo(ctx, o.stream)
		if err != nil {
			return nil, err
		}
		if info.Shards > 1 {
			return nil, &problem{
				exitUsage, fmt.Sprintf("offset %d does not say where to start", o.offset),
				fmt.Sprintf("stream %q has %d shards, each with offsets of its own", o.stream, info.Shards),
				fmt.Sprintf("`felix sub %s --from %d --shard 0`", o.stream, o.offset),
			}
		}
		options = append(options, client.Shard(0), client.FromOffset(client.Offset(o.offset)))
	case o.atOffset:
		options = append(options, client.FromOffset(client.Offset(o.offset)))
	case !o.at.IsZero():
		options = append(options, client.FromTime(o.at))
	case o.from == "earliest":
		options = append(options, client.FromEarliest())
	}
	return options, nil
}

// findEnds returns the offset that the next record of each shard gets.
func (o subOptions) findEnds(ctx context.Context, c *client.Client) (map[uint32]client.Offset, error) {
	var options []client.SubscribeOption
	if o.oneShard {
		options = append(options, client.Shard(o.shard))
	}
	sub, err := c.Subscribe(ctx, o.stream, options...)
	if err != nil {
		return nil, err
	}
	return sub.Positions(), sub.Close()
}

// begin subscribes; for --last so many records before the ends, or where a shard keeps fewer, at its first one.
func (o subOptions) begin(ctx context.Context, c *client.Client, options []client.SubscribeOption, ends map[uint32]client.Offset) (*client.Subscription, error) {
	starts := map[uint32]client.Offset{}
	if o.last > 0 {
		for shard, end := range ends {
			starts[shard] = end - min(end, client.Offset(o.last))
		}
	}
	for {
		sub, err := c.Subscribe(ctx, o.stream, append(options, client.FromOffsets(starts))...)
		var cursor *client.CursorError
		if o.last == 0 || !errors.As(err, &cursor) || cursor.Available <= starts[cursor.Shard] {
			return sub, err
		}
		starts[cursor.Shard] = cursor.Available
	}
}

// printRecords prints until count records are out, with --until-end every shard has come to its end, or the subscription ends.
func (a *app) printRecords(ctx context.Context, sub *client.Subscription, o subOptions, ends map[uint32]client.Offset, out *lateWriter) error {
	reached := func(shard uint32, next client.Offset) (all bool) {
		if next >= ends[shard] {
			delete(ends, shard)
		}
		return o.untilEnd && len(ends) == 0
	}
	for shard, next := range sub.Positions() {
		if reached(shard, next) {
			return nil
		}
	}
	quiet := time.AfterFunc(waitingAfter, func() {
		fmt.Fprintf(a.stderr, "felix: waiting for records of %s at %s; Ctrl-C ends it\n", o.stream, a.server)
	})
	defer quiet.Stop()
	if !a.terminal {
		quiet.Stop()
	}
	printed := 0
	asJSON := newJSONEncoder(out)
	var line []byte // reused
	for m, err := range sub.All(ctx) {
		if gap, ok := errors.AsType[*client.GapError](err); ok {
			if gap.LostLog() {
				fmt.Fprintf(a.stderr, "felix: the broker has lost the log of shard %d, with the records from offset %d on; it goes on at %d\n", gap.Shard, gap.From, gap.To)
			} else {
				fmt.Fprintf(a.stderr, "felix: missed %s of shard %d, offsets %d to %d\n", count(int(gap.To-gap.From), "record"), gap.Shard, gap.From, gap.To-1)
			}
			if reached(gap.Shard, gap.To) {
				return nil
			}
			continue
		}
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		if a.output == "json" {
			err = asJSON.Encode(newRecord(&m))
		} else {
			line = append(append(line[:0], m.Data...), '\n')
			_, err = out.Write(line)
		}
		if err != nil {
			return err
		}
		if printed == 0 {
			quiet.Stop()
		}
		if printed++; printed == o.count || reached(m.Shard, m.Offset+1) {
			return nil
		}
	}
	return nil
}

// lateWriter writes together what comes close after one another. A failed write is told once more by every later one.
type lateWriter struct {
	mu      sync.Mutex
	buf     *bufio.Writer // guarded by mu
	timer   *time.Timer   // armed while buf holds something; guarded by mu
	armed   bool          // guarded by mu
	failed  error         // first error of a write; guarded by mu
	onError func()
}

func newLateWriter(w io.Writer, onError func()) *lateWriter {
	l := &lateWriter{buf: bufio.NewWriterSize(w, 64<<10), onError: onError}
	l.timer = time.AfterFunc(time.Hour, l.late)
	l.timer.Stop()
	return l
}

// Write writes text within flushDelay.
func (l *lateWriter) Write(text []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	n, err := l.buf.Write(text)
	if err != nil && l.failed == nil {
		l.failed = err
	}
	if !l.armed {
		l.armed = true
		l.timer.Reset(flushDelay)
	}
	return n, l.failed
}

// late writes what has waited long enough.
func (l *lateWriter) late() {
	l.mu.Lock()
	l.armed = false
	err := l.flush()
	l.mu.Unlock()
	if err != nil {
		l.onError()
	}
}

func (l *lateWriter) flush() error {
	if err := l.buf.Flush(); err != nil && l.failed == nil {
		l.failed = err
	}
	return l.failed
}

// close writes what is left.
func (l *lateWriter) close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.timer.Stop()
	return l.flush()
}

// watchReader calls gone when the reader of the pipe w goes away, also while nothing is written. It returns a channel that
// is closed when it looks no more, which is soon after ctx ends, and at once when w is no pipe.
func watchReader(ctx context.Context, w io.Writer, gone func()) (done <-chan struct{}) {
	ended := make(chan struct{})
	f, ok := fileOf(w)
	if ok {
		info, err := f.Stat()
		ok = err == nil && info.Mode()&os.ModeNamedPipe != 0
	}
	if !ok {
		close(ended)
		return ended
	}
	go func() {
		defer close(ended)
		for ctx.Err() == nil {
			hungUp, err := platform.WaitForHangup(f, 100*time.Millisecond) // returns regularly to check ctx
			if err != nil {
				return
			}
			if hungUp {
				gone()
				return
			}
		}
	}()
	return ended
}
