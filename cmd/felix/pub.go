package main

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/client"
)

// maxRecord bounds a line of standard input: with names and head it fits into a frame of 16 MiB.
const maxRecord = 15 << 20

// inFlight bounds the batches that are sent and not answered.
const inFlight = 256

// batchLinger is how long the first line of an incomplete batch waits for further lines.
const batchLinger = 100 * time.Millisecond

// lastAnswers is how long an interrupted pub waits for the answers to what it has sent, so that it can say what is stored.
const lastAnswers = 5 * time.Second

// ackMode is what a publisher waits for.
type ackMode string

const (
	acksNone  ackMode = "none"
	acksEach  ackMode = "each"
	acksBatch ackMode = "batch"
)

// pubOptions are the flags of pub.
type pubOptions struct {
	stream   string
	key      string
	keyed    bool
	headers  []string // name=value
	count    int
	batch    int
	acks     ackMode
	messages []string
	file     string // published as one record; "-" is standard input
}

func (a *app) pubCommand() *cobra.Command {
	var o pubOptions
	var acks string
	cmd := &cobra.Command{
		Use:     "pub STREAM [MESSAGE...]",
		Aliases: []string{"publish"},
		Short:   "Publish the messages, or the lines of standard input",
		Long: "Pub publishes each MESSAGE as a record, or without any, and for a single -, each line of standard input.\n" +
			"Only the newline is removed from a line; a carriage return is kept. --file publishes a whole file as one record.\n" +
			"An incomplete --batch is sent after 100 ms, and on Ctrl-C or SIGTERM.\n\n" +
			"--acks says what it waits for: batch, the default, waits for one answer to each batch and ends with a summary;\n" +
			"each waits for the answer to a record before it sends the next, and prints it; none waits until the broker has\n" +
			"read everything, and is told of no refusal.",
		Example:           "  felix pub orders hello\n  felix pub orders --key customer-1 --header source=shop --batch 64 < orders.jsonl\n  felix pub photos --file cat.jpg",
		Args:              withArgs(1, -1, "a stream and messages"),
		Annotations:       map[string]string{outputs: "table json"},
		ValidArgsFunction: a.completeStream,
		RunE: func(cmd *cobra.Command, args []string) error {
			o.stream, o.messages = args[0], args[1:]
			if slices.Contains(o.messages, "-") {
				if len(o.messages) > 1 {
					return usage(cmd, "- stands for the lines of standard input, and is no message among others; give it alone")
				}
				o.messages = nil
			}
			o.keyed = cmd.Flags().Changed("key")
			o.acks = ackMode(acks)
			if i := slices.IndexFunc(o.headers, func(h string) bool { return !strings.Contains(h, "=") }); i >= 0 {
				return usage(cmd, fmt.Sprintf("header %q has no value; give name=value", o.headers[i]))
			}
			switch {
			case o.acks != acksNone && o.acks != acksEach && o.acks != acksBatch:
				return usage(cmd, fmt.Sprintf("acks %q is not one of none, each, batch", acks))
			case o.batch < 1 || o.batch > 65536:
				return usage(cmd, fmt.Sprintf("batch is %d; give a number from 1 to 65536", o.batch))
			case o.acks == acksEach && o.batch > 1:
				return usage(cmd, fmt.Sprintf("acks each answers every record by itself, and batch is %d; leave one of them out", o.batch))
			case cmd.Flags().Changed("count") && o.count < 1:
				return usage(cmd, fmt.Sprintf("count is %d; give a number from 1", o.count))
			}
			if cmd.Flags().Changed("file") {
				if len(args) > 1 {
					return usage(cmd, "--file and messages are both given; leave one of them out")
				}
				content, err := a.readRecord(cmd.Context(), o.file)
				if err != nil {
					return err
				}
				o.messages = []string{string(content)}
			}
			return a.publish(cmd, o)
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&o.key, "key", "", "key of the records; records with one key stay in order on one shard")
	flags.StringArrayVar(&o.headers, "header", nil, "header of the records, as name=value; may be given more than once")
	flags.StringVar(&o.file, "file", "", "publish this file as one record; - is standard input")
	flags.IntVar(&o.count, "count", 0, "publish the messages this many times; of standard input, this many lines")
	flags.IntVar(&o.batch, "batch", 1, "records that are sent together")
	flags.StringVar(&acks, "acks", string(acksBatch), "what to wait for: none, each or batch")
	return cmd
}

// published is what a pub has done. The order of the fields is that of --output json.
type published struct {
	Stream      string  `json:"stream"`
	Broker      string  `json:"broker"`
	Acks        ackMode `json:"acks"`
	Records     int     `json:"records"`
	Bytes       int64   `json:"bytes"`
	Shard       *uint32 `json:"shard,omitempty"`        // absent without acks
	FirstOffset *uint64 `json:"first_offset,omitempty"` // of the first record; absent where the broker gives none
	LastOffset  *uint64 `json:"last_offset,omitempty"`  // of the last one; others may have published in between

	behind  int // records that were stored although one before them failed
	unknown int // records that may be stored
}

// answer takes up the answer to a batch of n records.
func (p *published) answer(ack client.Ack, n int) {
	p.Records += n
	p.Shard = &ack.Shard
	if !ack.HasOffset {
		return
	}
	first, last := uint64(ack.Offset), uint64(ack.Offset)+uint64(n)-1
	if p.FirstOffset == nil {
		p.FirstOffset = &first
	}
	p.LastOffset = &last
}

// pending is a batch that was sent.
type pending struct {
	ended   chan outcome // capacity 1
	records int
	bytes   int64
}

// outcome is what became of a batch.
type outcome struct {
	ack client.Ack
	err error
}

// publish sends every record and reports.
func (a *app) publish(cmd *cobra.Command, o pubOptions) (err error) {
	ctx := cmd.Context()
	c, err := a.dial(ctx)
	if err != nil {
		return err
	}
	defer func() {
		if ctx.Err() != nil {
			c.Close()
			return
		}
		if closeErr := c.Shutdown(ctx); err == nil {
			err = closeErr
		}
	}()
	used, err := a.firstUse(cmd, "stream", o.stream)
	if err != nil {
		return err
	}
	options := []client.PublishOption{client.Ordered()} // as they were given
	for _, header := range o.headers {
		name, value, _ := strings.Cut(header, "=")
		options = append(options, client.Header(name, value))
	}
	if o.keyed {
		options = append(options, client.Key(o.key))
	}
	if o.acks == acksNone {
		options = append(options, client.NoAck())
	}
	p, err := c.Publisher(o.stream, options...)
	if err != nil {
		return err
	}

	sending, giveUp := context.WithCancel(context.WithoutCancel(ctx))
	defer giveUp()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(lastAnswers, giveUp) })()

	done := published{Stream: o.stream, Broker: a.server, Acks: o.acks}
	var sent []pending // oldest first, at most inFlight
	var failed error   // first one that was answered
	settle := func() error {
		unit := sent[0]
		sent = sent[1:]
		var end outcome
		select {
		case end = <-unit.ended:
		case <-sending.Done():
			select {
			case end = <-unit.ended:
			default:
				end.err = context.Cause(sending)
			}
		}
		ack, err := end.ack, end.err
		switch {
		case err != nil:
			if failed == nil {
				failed = err
			}
			if errors.Is(err, client.ErrOutcomeUnknown) || sending.Err() != nil {
				done.unknown += unit.records
			}
			return err
		case failed != nil:
			done.behind += unit.records
			return nil
		}
		used()
		if o.acks != acksNone {
			done.answer(ack, unit.records)
		} else {
			done.Records += unit.records
		}
		done.Bytes += unit.bytes
		if o.acks == acksEach {
			if err := a.printAck(ack); err != nil {
				return outputProblem(err)
			}
		}
		return nil
	}
	send := func(batch [][]byte) error {
		if sending.Err() != nil {
			return sending.Err()
		}
		unit := pending{ended: make(chan outcome, 1), records: len(batch)}
		for _, record := range batch {
			unit.bytes += int64(len(record))
		}
		p.PublishBatchAsync(sending, batch, func(ack client.Ack, err error) { unit.ended <- outcome{ack, err} })
		sent = append(sent, unit)
		if o.acks == acksEach || len(sent) == inFlight {
			return settle()
		}
		return nil
	}
	err = a.eachBatch(ctx, o, send)
	for len(sent) > 0 { // after an error too: what was sent may be stored
		if late := settle(); err == nil {
			err = late
		}
	}
	if err != nil {
		return done.unfinished(explain(ctx, err, cmd), err)
	}
	if err := p.Close(ctx); err != nil {
		return err
	}
	return a.printPublished(done)
}

// unfinished adds to the problem that ended a pub what is stored all the same, and where to go on.
func (p *published) unfinished(why *problem, err error) error {
	if p.Records+p.behind+p.unknown == 0 {
		return why
	}
	next := p.Records + 1
	if errors.As(err, new(*client.Error)) {
		why.what = fmt.Sprintf("record %s was not published to %s", humanize.Comma(int64(next)), quoteStream(p.Stream))
		if errors.Is(err, client.ErrOutcomeUnknown) {
			why.what = fmt.Sprintf("it is not known whether record %s was published to %s", humanize.Comma(int64(next)), quoteStream(p.Stream))
		}
	}
	stored := "stored"
	if p.Acks == acksNone {
		stored = "sent"
	}
	why.why += fmt.Sprintf("; %s before that: %s", stored, count(p.Records, "record"))
	if p.behind > 0 {
		why.why += fmt.Sprintf(", and %s behind it", humanize.Comma(int64(p.behind)))
	}
	if p.unknown > 0 {
		why.why += fmt.Sprintf(", and perhaps %s more", humanize.Comma(int64(p.unknown)))
	}
	rest := fmt.Sprintf("from record %d; of a FILE: `tail -n +%d FILE`", next, next)
	switch {
	case p.behind+p.unknown > 0:
		why.next = fmt.Sprintf("`felix sub %s --from earliest`, to see which arrived", p.Stream)
	case errors.Is(err, context.Canceled):
		why.next = "the same command, " + rest
	default:
		why.next += "; then go on " + rest
	}
	return why
}

// printAck tells of one record. Some brokers answer without an offset.
func (a *app) printAck(ack client.Ack) error {
	if a.output == "json" {
		answer := struct {
			Shard  uint32         `json:"shard"`
			Offset *client.Offset `json:"offset,omitempty"`
		}{Shard: ack.Shard}
		if ack.HasOffset {
			answer.Offset = &ack.Offset
		}
		return a.printData(answer)
	}
	offset := ""
	if ack.HasOffset {
		offset = fmt.Sprintf(" offset %d", ack.Offset)
	}
	_, err := fmt.Fprintf(a.stdout, "shard %d%s\n", ack.Shard, offset)
	return err
}

// printPublished tells what was done.
func (a *app) printPublished(p published) error {
	if p.Acks == acksEach {
		return nil // every answer has its line
	}
	if a.output == "json" {
		return a.printData(p)
	}
	where := ""
	switch {
	case p.Acks == acksNone:
		where = ", without acks"
	case p.Shard != nil:
		where = fmt.Sprintf(", shard %d", *p.Shard)
	}
	if p.FirstOffset != nil {
		where += fmt.Sprintf(", offset %d", *p.FirstOffset)
		if *p.LastOffset != *p.FirstOffset {
			where += fmt.Sprintf(" to %d", *p.LastOffset)
		}
	}
	_, err := fmt.Fprintf(a.stdout, "published %s (%s) to %s at %s%s\n", count(p.Records, "record"), bytesText(p.Bytes), p.Stream, p.Broker, where)
	return err
}

// A batcher collects records and sends them in batches of a given size.
type batcher struct {
	size    int
	send    func([][]byte) error
	records [][]byte
}

// add adds a record, which must not change afterwards, and sends the batch if it is full.
func (b *batcher) add(record []byte) error {
	b.records = append(b.records, record)
	if len(b.records) < b.size {
		return nil
	}
	return b.flush()
}

// flush sends the records that have been collected, if there are any.
func (b *batcher) flush() error {
	records := b.records
	b.records = nil
	if len(records) == 0 {
		return nil
	}
	return b.send(records)
}

// eachBatch calls send with batches of the records to publish.
func (a *app) eachBatch(ctx context.Context, o pubOptions, send func([][]byte) error) error {
	b := &batcher{size: o.batch, send: send}
	if len(o.messages) == 0 {
		err := batchLines(ctx, a.stdin, o.count, b)
		return cmp.Or(b.flush(), err) // lines that were read before a signal or an error are published
	}
	for range max(o.count, 1) {
		for _, message := range o.messages {
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if err := b.add([]byte(message)); err != nil {
				return err
			}
		}
	}
	return b.flush()
}

// batchLines adds the lines of r to b, at most limit of them unless limit is 0. It flushes b when a
// line has waited for batchLinger. When ctx ends, it still adds every complete line that has been
// read from r, and then returns the context's error.
func batchLines(ctx context.Context, r io.Reader, limit int, b *batcher) error {
	done := make(chan struct{})
	defer close(done)
	lines := readLines(ctx, r, done)
	var linger, giveUp <-chan time.Time
	interrupted := ctx.Done()
	for n := 0; limit == 0 || n < limit; {
		if ctx.Err() != nil {
			// The reader may still hold lines, or wait in a read that cannot be interrupted.
			interrupted = nil
			giveUp = time.After(batchLinger)
		}
		select {
		case <-linger:
			linger = nil
			if err := b.flush(); err != nil {
				return err
			}
		case <-interrupted:
		case <-giveUp:
			return ctx.Err()
		case l, more := <-lines:
			if !more {
				return ctx.Err()
			}
			n++
			if l.err != nil {
				return lineProblem(n, l.err)
			}
			if err := b.add(l.text); err != nil {
				return err
			}
			if len(b.records) == 1 {
				linger = time.After(batchLinger)
			}
		}
	}
	return nil
}

// lineProblem describes why line n, counted from 1, could not be read.
func lineProblem(n int, err error) error {
	switch {
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return err
	case errors.Is(err, bufio.ErrTooLong):
		return &problem{
			exitFailure, fmt.Sprintf("line %d of standard input was not published", n),
			fmt.Sprintf("it is longer than %s, which is what fits into a frame", bytesText(maxRecord)),
			"the same command with shorter lines",
		}
	}
	return &problem{exitFailure, "standard input cannot be read", deepest(err).Error(), "the same command with its input from a file that can be read"}
}

// line is a line of standard input, or why there is none.
type line struct {
	text []byte
	err  error
}

// readLines reads lines in a goroutine, since a read cannot be interrupted. After ctx has ended it
// starts no further read, delivers the complete lines that it has, and then the context's error.
// It closes the channel at the end of the input, and stops early when done is closed.
func readLines(ctx context.Context, r io.Reader, done <-chan struct{}) <-chan line {
	lines := make(chan line)
	go func() {
		defer close(lines)
		input := &inputReader{ctx: ctx, r: r}
		scanner := bufio.NewScanner(input)
		scanner.Buffer(make([]byte, 64<<10), maxRecord)
		// Unlike bufio.ScanLines, this keeps a carriage return, and drops a line that an error has cut.
		scanner.Split(func(data []byte, _ bool) (int, []byte, error) {
			if i := bytes.IndexByte(data, '\n'); i >= 0 {
				return i + 1, data[:i], nil
			}
			if input.atEOF && len(data) > 0 {
				return len(data), data, nil
			}
			return 0, nil, nil
		})
		for scanner.Scan() {
			select {
			case lines <- line{text: bytes.Clone(scanner.Bytes())}:
			case <-done:
				return
			}
		}
		if err := scanner.Err(); err != nil {
			select {
			case lines <- line{err: err}:
			case <-done:
			}
		}
	}()
	return lines
}

// An inputReader starts no read after its context has ended, and records whether the input is complete.
type inputReader struct {
	ctx   context.Context
	r     io.Reader
	atEOF bool
}

func (in *inputReader) Read(b []byte) (int, error) {
	if err := in.ctx.Err(); err != nil {
		return 0, err
	}
	n, err := in.r.Read(b)
	in.atEOF = err == io.EOF && in.ctx.Err() == nil // the same signal may have killed the writer mid-line
	return n, err
}

// readRecord returns the content of a file, or of standard input for "-", as one record.
func (a *app) readRecord(ctx context.Context, path string) ([]byte, error) {
	type result struct {
		content []byte
		err     error
	}
	results := make(chan result, 1)
	go func() { // opening or reading a pipe cannot be interrupted
		r := a.stdin
		if path != "-" {
			file, err := os.Open(path)
			if err != nil {
				results <- result{nil, err}
				return
			}
			defer file.Close()
			r = file
		}
		content, err := io.ReadAll(io.LimitReader(r, maxRecord+1))
		results <- result{content, err}
	}()
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case r := <-results:
		if len(r.content) > maxRecord {
			return nil, &problem{
				exitFailure, fmt.Sprintf("file %q was not published", path),
				fmt.Sprintf("it is larger than %s, the limit for one record", bytesText(maxRecord)),
				"the same command with a smaller file",
			}
		}
		return r.content, r.err
	}
}
