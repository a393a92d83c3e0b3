package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"math"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity/platform"
	"felix/client"
)

// outputFlushDelay is the longest time that output stays buffered. It batches writes without a
// noticeable delay.
const outputFlushDelay = 2 * time.Millisecond

// waitingForRecordsNoticeDelay is how long sub waits for its first record before it prints a notice
// to an interactive user.
const waitingForRecordsNoticeDelay = time.Second

// Descriptions of the stream positions that parseStartPosition accepts, for flag help and for
// errors.
const (
	streamPositionHelp = "latest, earliest, an offset (needs --shard if there are several shards), " +
		"a time (RFC 3339), or a relative time such as -10m"
	streamPositionSyntax = "latest, earliest, an offset, a time such as 2026-01-31T12:00:00Z, " +
		"or a relative time such as -10m"
)

// subOptions holds the flags and arguments of `felix sub`.
type subOptions struct {
	stream              string
	startPosition       string
	startOffset         uint64
	hasStartOffset      bool
	startTime           time.Time // zero unless --from is a time
	shard               uint32
	hasShard            bool
	maxRecords          int
	maxShards           int
	lastRecordsPerShard int
	stopAtEnd           bool
	name                string // empty unless the broker stores the position
}

func (a *app) subCommand() *cobra.Command {
	var o subOptions
	cmd := &cobra.Command{
		Use:     "sub STREAM",
		Aliases: []string{"subscribe"},
		Short:   "Subscribe to a stream and print its records",
		Long: `Print the records of all shards, or of one shard, as they arrive. It runs until it is interrupted,
has printed --count records, or with --until-end has printed the records that existed when it started.

If STREAM contains *, which stands for any characters, it is a pattern. The command then reads all matching
streams that you may read, including streams that are created later. Quote the pattern for the shell, and
use -o json to see the stream of each record.

If a slow subscriber misses records, the gap is reported on standard error. Records that compaction by key
has removed are not a gap. A tombstone is an empty line; -o json shows its key and "null_payload":true.

With --name, the broker stores the position after the printed records, and the next run with that name
continues there. --from and --last apply only to a new name, which starts at the oldest record by default.`,
		Example: `  felix sub orders --from earliest
  felix sub orders --from -10m
  felix sub orders --name report --until-end
  felix sub 'orders.*' -o json
  felix sub orders --last 10 --until-end
  felix sub orders --shard 3 --from 42 --count 10 -o json`,
		Args:              requireArgCount(1, 1, "the name of a stream"),
		Annotations:       map[string]string{outputFormatsAnnotation: "raw json"},
		ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			o.stream = args[0]
			o.hasShard = cmd.Flags().Changed("shard")
			if !o.parseStartPosition(time.Now()) {
				return usageError(cmd, fmt.Sprintf("invalid --from %q; use %s", o.startPosition, streamPositionSyntax))
			}
			if cmd.Flags().Changed("count") && o.maxRecords < 1 {
				return usageError(cmd, fmt.Sprintf("--count is %d; it must be at least 1", o.maxRecords))
			}
			if cmd.Flags().Changed("last") && o.lastRecordsPerShard < 1 {
				return usageError(cmd, fmt.Sprintf("--last is %d; it must be at least 1", o.lastRecordsPerShard))
			}
			if cmd.Flags().Changed("name") && o.name == "" {
				return usageError(cmd, "--name is empty; give a name, or omit the flag to store no position")
			}
			if cmd.Flags().Changed("from") {
				if o.lastRecordsPerShard > 0 {
					return usageError(cmd, "--last and --from cannot be combined")
				}
			} else if o.stopAtEnd || o.name != "" {
				o.startPosition = "earliest"
			}
			if isPattern(o.stream) && o.name != "" {
				return usageError(cmd, "--name needs a single stream; it cannot be combined with a pattern")
			}
			if isPattern(o.stream) {
				return a.subscribeToPattern(cmd, o)
			}
			if cmd.Flags().Changed("max-shards") {
				return usageError(cmd, "--max-shards needs a pattern, such as 'orders.*'")
			}
			return a.subscribe(cmd, o)
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&o.startPosition, "from", "latest", "start position: "+streamPositionHelp)
	flags.StringVar(&o.name, "name", "", "resume the named subscription, whose position the broker stores")
	flags.Uint32Var(&o.shard, "shard", 0, "read only this shard")
	flags.IntVar(&o.lastRecordsPerShard, "last", 0, "start this many records before the end of each shard")
	flags.IntVar(&o.maxShards, "max-shards", 4096, "fail if the streams that match a pattern have more shards than this")
	flags.IntVar(&o.maxRecords, "count", 0, "exit after this many records")
	flags.BoolVar(&o.stopAtEnd, "until-end", false, "exit at the current end of the stream; --from then defaults to earliest")
	return cmd
}

// parseStartPosition parses the value of --from into o's start offset or start time, and reports
// whether the value is valid. A relative time, such as -10m, is added to now.
func (o *subOptions) parseStartPosition(now time.Time) bool {
	if o.startPosition == "latest" || o.startPosition == "earliest" {
		return true
	}
	if offset, err := strconv.ParseUint(o.startPosition, 10, 64); err == nil {
		o.startOffset, o.hasStartOffset = offset, true
		return true
	}
	if ago, err := time.ParseDuration(o.startPosition); err == nil && ago < 0 {
		o.startTime = now.Add(ago)
		return true
	}
	at, err := time.Parse(time.RFC3339, o.startPosition)
	o.startTime = at
	return err == nil && !at.IsZero()
}

// subscribe opens the subscription and prints its records.
func (a *app) subscribe(cmd *cobra.Command, o subOptions) error {
	ctx := cmd.Context()
	c, err := a.dial(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	options, err := o.subscribeOptions(ctx, c)
	if err != nil {
		return err
	}
	sub, err := o.openSubscription(ctx, c, options)
	if err != nil {
		return err
	}
	defer sub.Close()

	err = a.runWithBufferedOutput(ctx, func(ctx context.Context, out *autoFlushWriter) error {
		err := a.printRecords(ctx, sub.All(ctx), o, out)
		if err != nil || o.name == "" || ctx.Err() != nil {
			return err // after an interruption, the last record may not have been printed
		}
		return sub.Commit(ctx)
	})
	if err != nil {
		return err
	}
	return sub.Close()
}

// runWithBufferedOutput calls the print function with a buffered standard output. It cancels the
// function's context on Ctrl-C or when the reader closes the pipe, and treats both as a normal
// exit.
func (a *app) runWithBufferedOutput(ctx context.Context, print func(ctx context.Context, out *autoFlushWriter) error) error {
	a.allowClosedPipe = true
	reading, stop := context.WithCancel(ctx)
	defer stop()
	watched := watchPipeClose(reading, a.stdout, stop)
	defer func() { stop(); <-watched }()
	out := newAutoFlushWriter(a.stdout, stop)
	err := print(reading, out)
	if closeErr := out.close(); err == nil {
		err = closeErr
	}
	if reading.Err() != nil && errors.Is(err, context.Canceled) {
		return nil // Ctrl-C, or the reader closed the pipe
	}
	return err
}

// subscribeOptions returns the client options for the shard and the start position. Offsets are per
// shard, so an offset requires --shard if the stream has several shards.
func (o subOptions) subscribeOptions(ctx context.Context, c *client.Client) ([]client.SubscribeOption, error) {
	var options []client.SubscribeOption
	if o.hasShard {
		options = append(options, client.Shard(o.shard))
	}
	switch {
	case o.hasStartOffset && !o.hasShard:
		info, err := c.StreamInfo(ctx, o.stream)
		if err != nil {
			return nil, err
		}
		if info.Shards > 1 {
			return nil, &userError{
				exitUsage, fmt.Sprintf("offset %d is ambiguous without --shard", o.startOffset),
				fmt.Sprintf("stream %q has %d shards, each with its own offsets", o.stream, info.Shards),
				fmt.Sprintf("`felix sub %s --from %d --shard 0`", o.stream, o.startOffset),
			}
		}
		options = append(options, client.Shard(0), client.FromOffset(client.Offset(o.startOffset)))
	case o.hasStartOffset:
		options = append(options, client.FromOffset(client.Offset(o.startOffset)))
	default:
		options = append(options, o.startOption())
	}
	if o.name != "" {
		options = append(options, client.Named(o.name))
	}
	if o.stopAtEnd {
		options = append(options, client.UntilEnd())
	}
	return options, nil
}

// startOption returns the client option for a start position that is not an offset.
func (o subOptions) startOption() client.StartOption {
	switch {
	case !o.startTime.IsZero():
		return client.FromTime(o.startTime)
	case o.startPosition == "earliest":
		return client.FromEarliest()
	}
	return client.FromLatest()
}

// fetchEndOffsets returns the next offset to be written in each selected shard.
func (o subOptions) fetchEndOffsets(ctx context.Context, c *client.Client) (map[uint32]client.Offset, error) {
	var options []client.SubscribeOption
	if o.hasShard {
		options = append(options, client.Shard(o.shard))
	}
	sub, err := c.Subscribe(ctx, o.stream, options...)
	if err != nil {
		return nil, err
	}
	return sub.Positions(), sub.Close()
}

// openSubscription subscribes to the stream. With --last, each shard starts that many records
// before its end, or at its oldest retained record if it has fewer.
func (o subOptions) openSubscription(
	ctx context.Context, c *client.Client, options []client.SubscribeOption,
) (*client.Subscription, error) {
	starts, err := o.findLastRecords(ctx, c)
	if err != nil {
		return nil, err
	}
	for {
		sub, err := c.Subscribe(ctx, o.stream, append(options, client.FromOffsets(starts))...)
		cursor, isCursorErr := errors.AsType[*client.CursorError](err)
		if o.lastRecordsPerShard == 0 || !isCursorErr || cursor.Available <= starts[cursor.Shard] {
			return sub, err
		}
		starts[cursor.Shard] = cursor.Available
	}
}

// describeGap describes records that the subscriber has missed.
func (o subOptions) describeGap(gap *client.GapError) string {
	switch {
	case isPattern(o.stream): // the error names the stream
		return strings.TrimPrefix(gap.Error(), "client: subscribe ")
	case gap.LostLog():
		return fmt.Sprintf("the broker has lost the log of shard %d from offset %d on; continuing at %d",
			gap.Shard, gap.From, gap.To)
	case gap.To > math.MaxUint32: // The range may include skipped offsets; see GapError.Error.
		return fmt.Sprintf("missed records of shard %d between offsets %d and %d", gap.Shard, gap.From, gap.To-1)
	}
	return fmt.Sprintf("missed %s of shard %d, offsets %d to %d",
		pluralize(int(gap.To-gap.From), "record"), gap.Shard, gap.From, gap.To-1)
}

// scheduleWaitingNotice returns a timer that tells an interactive user that no record has arrived yet. source is a
// stream or a pattern.
func (a *app) scheduleWaitingNotice(source string) *time.Timer {
	if isPattern(source) {
		source = "streams that match " + source
	}
	return time.AfterFunc(waitingForRecordsNoticeDelay, func() {
		if a.interactive {
			fmt.Fprintf(a.stderr, "felix: waiting for records of %s at %s; press Ctrl-C to stop\n",
				source, a.serverAddrList)
		}
	})
}

// printRecords prints records until --count is reached, every shard has reached its end offset
// (with --until-end), or the subscription ends.
func (a *app) printRecords(
	ctx context.Context, records iter.Seq2[client.Msg, error], o subOptions, out *autoFlushWriter,
) error {
	waitingNotice := a.scheduleWaitingNotice(o.stream)
	defer waitingNotice.Stop()
	printed := 0
	asJSON := newJSONEncoder(out)
	var line []byte // reused
	for m, err := range records {
		if gap, ok := errors.AsType[*client.GapError](err); ok {
			fmt.Fprintln(a.stderr, "felix:", o.describeGap(gap))
			continue
		}
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		if a.outputFormat == "json" {
			err = asJSON.Encode(newReceivedRecord(&m))
		} else {
			line = append(append(line[:0], m.Data...), '\n')
			_, err = out.Write(line)
		}
		if err == nil && o.name != "" {
			err = out.flushNow() // requesting the next record lets this record be committed
		}
		if err != nil {
			return err
		}
		if printed == 0 {
			waitingNotice.Stop()
		}
		printed++
		if printed == o.maxRecords {
			return nil
		}
	}
	return nil
}

// An autoFlushWriter buffers writes and flushes them within outputFlushDelay. After a write has
// failed, all later writes return the same error. It is safe for concurrent use.
type autoFlushWriter struct {
	mu             sync.Mutex
	buf            *bufio.Writer // keeps the first write error; guarded by mu
	timer          *time.Timer   // running while buf holds data; guarded by mu
	flushScheduled bool          // guarded by mu
	// onError is called when a timed flush fails.
	onError func()
}

func newAutoFlushWriter(w io.Writer, onError func()) *autoFlushWriter {
	l := &autoFlushWriter{buf: bufio.NewWriterSize(w, 64<<10), onError: onError}
	l.timer = time.AfterFunc(time.Hour, l.onFlushTimer)
	l.timer.Stop()
	return l
}

// Write buffers text and schedules a flush.
func (l *autoFlushWriter) Write(text []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.flushScheduled {
		l.flushScheduled = true
		l.timer.Reset(outputFlushDelay)
	}
	return l.buf.Write(text)
}

// onFlushTimer flushes the buffer when outputFlushDelay has passed.
func (l *autoFlushWriter) onFlushTimer() {
	l.mu.Lock()
	l.flushScheduled = false
	err := l.buf.Flush()
	l.mu.Unlock()
	if err != nil {
		l.onError()
	}
}

// flushNow writes the buffered data without a delay.
func (l *autoFlushWriter) flushNow() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Flush()
}

// close stops the timer and flushes the remaining data.
func (l *autoFlushWriter) close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.timer.Stop()
	return l.buf.Flush()
}

// watchPipeClose calls onClose when the reader of the pipe w closes it, even if nothing is being
// written. The returned channel is closed when the watch has stopped: within 100 ms after ctx ends,
// or immediately if w is not a pipe.
func watchPipeClose(ctx context.Context, w io.Writer, onClose func()) (done <-chan struct{}) {
	ended := make(chan struct{})
	f, ok := underlyingFile(w)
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
				onClose()
				return
			}
		}
	}()
	return ended
}
