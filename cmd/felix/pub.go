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
	"felix/wal/record"
)

// maxRecordBytes limits a record read from standard input or a file. It leaves space for names and
// headers in a 16 MiB frame. The client checks the lower limit of a durable stream.
const maxRecordBytes = 15 << 20

// maxBatchesInFlight limits the unacknowledged batches. At the limit, pub waits for the oldest ack.
const maxBatchesInFlight = 256

// batchLinger is how long the first line of an incomplete batch waits for further lines.
const batchLinger = 100 * time.Millisecond

// ackTimeoutAfterInterrupt is how long an interrupted pub waits for outstanding acks, so that it
// can report which records were stored.
const ackTimeoutAfterInterrupt = 5 * time.Second

// An ackMode is a value of --acks. It selects which acknowledgements pub waits for.
type ackMode string

const (
	acksNone  ackMode = "none"
	acksEach  ackMode = "each"
	acksBatch ackMode = "batch"
)

// codecs lists the values of --compression.
var codecs = []client.Codec{client.Zstd, client.LZ4, client.Snappy, client.Gzip, client.NoCompression}

// pubOptions holds the flags and arguments of `felix pub`.
type pubOptions struct {
	stream       string
	key          string
	hasKey       bool
	isTombstone  bool
	id           string
	hasID        bool
	headers      []string // name=value
	delay        time.Duration
	codec        client.Codec
	messageCount int
	batchSize    int
	acks         ackMode
	messages     []string
	file         string // published as one record; "-" is standard input
}

func (a *app) pubCommand() *cobra.Command {
	var o pubOptions
	var acks, delay string
	cmd := &cobra.Command{
		Use:     "pub STREAM [MESSAGE...]",
		Aliases: []string{"publish"},
		Short:   "Publish messages or the lines of standard input",
		Long: `Publish each MESSAGE as a record. If there is no MESSAGE, or it is -, publish each line of standard
input. Only the newline is removed from a line; a carriage return is kept. --file publishes a whole
file as one record. An incomplete --batch is sent after 100 ms, and on Ctrl-C or SIGTERM.
A missing stream is created, unless the broker's auto_create setting is off.

--acks selects the acknowledgement mode:
  batch  wait for one ack per batch and print a summary (default)
  each   wait for each record's ack before sending the next record, and print every ack
  none   wait only until the broker has read all records; rejections are not reported`,
		Example: `  felix pub orders hello
  felix pub orders --key customer-1 --header source=shop --batch 64 < orders.jsonl
  felix pub orders paid --id payment-42
  felix pub users --key ann --tombstone
  felix pub photos --file cat.jpg`,
		Args:              requireArgCount(1, -1, "a stream and messages"),
		Annotations:       map[string]string{outputFormatsAnnotation: "table json"},
		ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			o.stream, o.messages = args[0], args[1:]
			if slices.Contains(o.messages, "-") {
				if len(o.messages) > 1 {
					return usageError(cmd, "\"-\" reads standard input and cannot be combined with other messages")
				}
				o.messages = nil
			}
			o.hasKey = cmd.Flags().Changed("key")
			o.acks = ackMode(acks)
			if i := slices.IndexFunc(o.headers, func(h string) bool { return !strings.Contains(h, "=") }); i >= 0 {
				return usageError(cmd, fmt.Sprintf("header %q has no value; use name=value", o.headers[i]))
			}
			var isDelayValid bool
			o.delay, isDelayValid = parseDelay(delay)
			switch {
			case delay != "" && !isDelayValid:
				return usageError(cmd, fmt.Sprintf("invalid --delay %q; use a duration such as 90s, 10m or 7d", delay))
			case o.acks != acksNone && o.acks != acksEach && o.acks != acksBatch:
				return usageError(cmd, fmt.Sprintf("invalid --acks %q; use none, each or batch", acks))
			case !slices.Contains(codecs, o.codec):
				return usageError(cmd,
					fmt.Sprintf("invalid --compression %q; use zstd, lz4, snappy, gzip or none", o.codec))
			case o.batchSize < 1 || o.batchSize > 65536:
				return usageError(cmd, fmt.Sprintf("--batch is %d; it must be between 1 and 65536", o.batchSize))
			case o.acks == acksEach && o.batchSize > 1:
				return usageError(cmd, fmt.Sprintf("--acks each cannot be combined with --batch %d", o.batchSize))
			case cmd.Flags().Changed("count") && o.messageCount < 1:
				return usageError(cmd, fmt.Sprintf("--count is %d; it must be at least 1", o.messageCount))
			}
			if o.isTombstone {
				if !o.hasKey || len(args) > 1 || cmd.Flags().Changed("file") {
					return usageError(cmd, "--tombstone needs --key, and cannot be combined with a message or --file")
				}
				o.messages = []string{""}
			}
			if cmd.Flags().Changed("file") {
				if len(args) > 1 {
					return usageError(cmd, "--file cannot be combined with message arguments")
				}
				content, err := a.readFileAsRecord(cmd.Context(), o.file)
				if err != nil {
					return err
				}
				o.messages = []string{string(content)}
			}
			if err := o.resolveID(cmd); err != nil {
				return err
			}
			return a.publish(cmd, o)
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&o.key, "key", "", "record key; records with the same key go to the same shard, in order")
	flags.BoolVar(&o.isTombstone, "tombstone", false,
		"publish a null value, which deletes the --key from a compacted stream")
	flags.StringVar(&o.id, "id", "",
		"message ID; the message is not stored again if the ID was published within the stream's --dedup-window")
	flags.StringArrayVar(&o.headers, "header", nil, "record header as name=value; may be repeated")
	flags.StringVar(&delay, "delay", "",
		"keep each record from consumer groups for this long, such as 10m or 7d; subscribers do not wait")
	flags.StringVar(&o.file, "file", "", "publish this file as one record; - is standard input")
	flags.IntVar(&o.messageCount, "count", 0,
		"publish the messages this many times, or at most this many lines of standard input")
	flags.IntVar(&o.batchSize, "batch", 1, "number of records per batch")
	flags.StringVar((*string)(&o.codec), "compression", string(client.NoCompression),
		"compress batches of 512 bytes or more: zstd, lz4, snappy, gzip or none")
	flags.StringVar(&acks, "acks", string(acksBatch), "acknowledgement mode: none, each or batch")
	return cmd
}

// resolveID sets o.id and o.hasID from --id or the equivalent header. It rejects an ID for several messages,
// because all but the first would be dropped as duplicates.
func (o *pubOptions) resolveID(cmd *cobra.Command) error {
	o.hasID = cmd.Flags().Changed("id")
	for _, header := range o.headers {
		if id, ok := strings.CutPrefix(header, record.IDHeader+"="); ok && !cmd.Flags().Changed("id") {
			o.id, o.hasID = id, true
		}
	}
	if o.hasID && (len(o.messages) == 0 || len(o.messages)*max(o.messageCount, 1) > o.batchSize) {
		return usageError(cmd, "--id identifies one message or one batch; give one MESSAGE, a --file, "+
			"or several MESSAGEs with a --batch that holds them all")
	}
	return nil
}

// parseDelay parses a non-negative duration, or a number of days as in "7d".
func parseDelay(text string) (delay time.Duration, ok bool) {
	if delay, err := time.ParseDuration(text); err == nil {
		return delay, delay >= 0
	}
	return parseAge(text)
}

// A pubSummary is the result of `felix pub`. The field order defines the JSON output.
type pubSummary struct {
	Stream  string  `json:"stream"`
	Broker  string  `json:"broker"`
	Acks    ackMode `json:"acks"`
	Records int     `json:"records"`
	Bytes   int64   `json:"bytes"`
	Shard   *uint32 `json:"shard,omitempty"` // absent without acks
	// FirstOffset is the offset of the first record, or nil if the broker returns no offsets.
	FirstOffset *uint64 `json:"first_offset,omitempty"`
	// LastOffset is the offset of the last record. Other publishers' records may lie in between.
	LastOffset *uint64 `json:"last_offset,omitempty"`
	// Duplicate is set if the message ID was already stored. The offsets then refer to the original.
	Duplicate bool `json:"duplicate,omitempty"`

	recordsStoredAfterFailure int // records that were stored although an earlier record failed
	unknownOutcomeRecords     int // records whose outcome is unknown
}

// recordAck adds the ack of a batch of n records to the summary.
func (p *pubSummary) recordAck(ack client.Ack, n int) {
	p.Records += n
	p.Shard = &ack.Shard
	p.Duplicate = ack.Duplicate
	if !ack.HasOffset {
		return
	}
	first, last := uint64(ack.Offset), uint64(ack.Offset)+uint64(n)-1
	if p.FirstOffset == nil {
		p.FirstOffset = &first
	}
	if !ack.Duplicate { // the original may have had another length
		p.LastOffset = &last
	}
}

// A pendingBatch is a batch that has been sent and awaits its result.
type pendingBatch struct {
	result      chan batchResult // capacity 1
	recordCount int
	bytes       int64
}

// A batchResult is the ack or the error for a batch.
type batchResult struct {
	ack client.Ack
	err error
}

// publish sends all records and prints the result.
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
	reportCreated, err := a.checkAutoCreate(cmd, "stream", o.stream)
	if err != nil {
		return err
	}
	options := []client.PublisherOption{client.Compression(o.codec)}
	var batchOptions []client.SendOption
	for _, header := range o.headers {
		if name, value, _ := strings.Cut(header, "="); name != record.IDHeader {
			options = append(options, client.Header(name, value))
		}
	}
	switch {
	case cmd.Flags().Changed("id"):
		batchOptions = append(batchOptions, client.ID(o.id))
	case o.hasID:
		batchOptions = append(batchOptions, client.Header(record.IDHeader, o.id)) // a delay derives a new ID
	default:
		options = append(options, client.Ordered()) // preserve the input order
	}
	if o.hasKey {
		options = append(options, client.Key(o.key))
	}
	if o.isTombstone {
		options = append(options, client.NullValue())
	}
	if o.delay > 0 {
		options = append(options, client.Delay(o.delay))
	}
	if o.acks == acksNone {
		options = append(options, client.NoAck())
	}
	p, err := c.Publisher(o.stream, options...)
	if err != nil {
		return err
	}

	sending, cancelSending := context.WithCancel(context.WithoutCancel(ctx))
	defer cancelSending()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(ackTimeoutAfterInterrupt, cancelSending) })()

	summary := pubSummary{Stream: o.stream, Broker: a.serverAddrList, Acks: o.acks}
	var sent []pendingBatch // oldest first, at most maxBatchesInFlight
	var failed error        // error of the first failed batch
	awaitOldest := func() error {
		unit := sent[0]
		sent = sent[1:]
		var end batchResult
		select {
		case end = <-unit.result:
		case <-sending.Done():
			select {
			case end = <-unit.result:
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
				summary.unknownOutcomeRecords += unit.recordCount
			}
			return err
		case failed != nil:
			summary.recordsStoredAfterFailure += unit.recordCount
			return nil
		}
		reportCreated()
		if o.acks != acksNone {
			summary.recordAck(ack, unit.recordCount)
		} else {
			summary.Records += unit.recordCount
		}
		summary.Bytes += unit.bytes
		if o.acks == acksEach {
			if err := a.printAck(ack); err != nil {
				return stdoutWriteError(err)
			}
		}
		return nil
	}
	send := func(batch [][]byte) error {
		if sending.Err() != nil {
			return sending.Err()
		}
		unit := pendingBatch{result: make(chan batchResult, 1), recordCount: len(batch)}
		for _, record := range batch {
			unit.bytes += int64(len(record))
		}
		onResult := func(ack client.Ack, err error) { unit.result <- batchResult{ack, err} }
		p.PublishBatchAsync(sending, client.Records(batch...), onResult, batchOptions...)
		sent = append(sent, unit)
		if o.acks == acksEach || len(sent) == maxBatchesInFlight {
			return awaitOldest()
		}
		return nil
	}
	err = a.forEachBatch(ctx, o, send)
	for len(sent) > 0 { // also after an error, because sent batches may have been stored
		if late := awaitOldest(); err == nil {
			err = late
		}
	}
	if err != nil {
		return summary.explainPartialPublish(explainError(ctx, err, cmd), err)
	}
	if err := p.Close(ctx); err != nil {
		return err
	}
	return a.printPubSummary(summary)
}

// explainPartialPublish extends the error that stopped pub with the number of stored records and a
// hint on how to resume.
func (p *pubSummary) explainPartialPublish(userErr *userError, err error) error {
	if p.Records+p.recordsStoredAfterFailure+p.unknownOutcomeRecords == 0 {
		return userErr
	}
	next := p.Records + 1
	if errors.As(err, new(*client.Error)) {
		userErr.summary = fmt.Sprintf("record %s was not published to %s", humanize.Comma(int64(next)), quoteStreamName(p.Stream))
		if errors.Is(err, client.ErrOutcomeUnknown) {
			userErr.summary = fmt.Sprintf("it is unknown whether record %s was published to %s",
				humanize.Comma(int64(next)), quoteStreamName(p.Stream))
		}
	}
	stored := "stored"
	if p.Acks == acksNone {
		stored = "sent"
	}
	userErr.cause += fmt.Sprintf("; %s before that: %s", stored, pluralize(p.Records, "record"))
	if p.recordsStoredAfterFailure > 0 {
		userErr.cause += fmt.Sprintf(", and %s after it", humanize.Comma(int64(p.recordsStoredAfterFailure)))
	}
	if p.unknownOutcomeRecords > 0 {
		userErr.cause += fmt.Sprintf(", and possibly %s more", humanize.Comma(int64(p.unknownOutcomeRecords)))
	}
	rest := fmt.Sprintf("from record %d; for an input FILE, use `tail -n +%d FILE`", next, next)
	switch {
	case p.recordsStoredAfterFailure+p.unknownOutcomeRecords > 0:
		userErr.hint = fmt.Sprintf("check which records were stored with `felix sub %s --from earliest`", p.Stream)
	case errors.Is(err, context.Canceled):
		userErr.hint = "resume " + rest
	default:
		userErr.hint += "; then resume " + rest
	}
	return userErr
}

// printAck prints the ack of a single record. Some brokers do not return an offset.
func (a *app) printAck(ack client.Ack) error {
	if a.outputFormat == "json" {
		result := struct {
			Shard     uint32         `json:"shard"`
			Offset    *client.Offset `json:"offset,omitempty"`
			Duplicate bool           `json:"duplicate,omitempty"`
		}{Shard: ack.Shard, Duplicate: ack.Duplicate}
		if ack.HasOffset {
			result.Offset = &ack.Offset
		}
		return a.printStructured(result)
	}
	offset := ""
	if ack.HasOffset {
		offset = fmt.Sprintf(" offset %d", ack.Offset)
	}
	if ack.Duplicate {
		offset += " duplicate"
	}
	_, err := fmt.Fprintf(a.stdout, "shard %d%s\n", ack.Shard, offset)
	return err
}

// printPubSummary prints the result of a successful pub.
func (a *app) printPubSummary(p pubSummary) error {
	if p.Acks == acksEach {
		return nil // every ack has already been printed
	}
	if a.outputFormat == "json" {
		return a.printStructured(p)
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
		if p.LastOffset != nil && *p.LastOffset != *p.FirstOffset {
			where += fmt.Sprintf(" to %d", *p.LastOffset)
		}
	}
	if p.Duplicate {
		_, err := fmt.Fprintf(a.stdout, "duplicate: the ID was already published to %s at %s%s\n",
			p.Stream, p.Broker, where)
		return err
	}
	_, err := fmt.Fprintf(a.stdout, "published %s (%s) to %s at %s%s\n",
		pluralize(p.Records, "record"), formatBytes(p.Bytes), p.Stream, p.Broker, where)
	return err
}

// A batcher collects records and sends them in batches of a given size.
type batcher struct {
	recordsPerBatch int
	send            func([][]byte) error
	records         [][]byte
}

// add adds a record, which must not change afterwards, and sends the batch if it is full.
func (b *batcher) add(record []byte) error {
	b.records = append(b.records, record)
	if len(b.records) < b.recordsPerBatch {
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

// forEachBatch calls send with batches of the records to publish.
func (a *app) forEachBatch(ctx context.Context, o pubOptions, send func([][]byte) error) error {
	b := &batcher{recordsPerBatch: o.batchSize, send: send}
	if len(o.messages) == 0 {
		err := batchLines(ctx, a.stdin, o.messageCount, b)
		return cmp.Or(b.flush(), err) // lines that were read before a signal or an error are published
	}
	for range max(o.messageCount, 1) {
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

// batchLines adds the lines of r to b. It stops after limit lines, unless limit is 0. It flushes b
// when a line has waited for batchLinger. When ctx ends, it still adds every complete line that has
// been read from r, and then returns the context's error.
func batchLines(ctx context.Context, r io.Reader, limit int, b *batcher) error {
	done := make(chan struct{})
	defer close(done)
	lines := readLines(ctx, r, done)
	var linger, drainTimeout <-chan time.Time
	interrupted := ctx.Done()
	for n := 0; limit == 0 || n < limit; {
		if ctx.Err() != nil {
			// The reader may still hold lines, or wait in a read that cannot be interrupted.
			interrupted = nil
			drainTimeout = time.After(batchLinger)
		}
		select {
		case <-linger:
			linger = nil
			if err := b.flush(); err != nil {
				return err
			}
		case <-interrupted:
		case <-drainTimeout:
			return ctx.Err()
		case l, more := <-lines:
			if !more {
				return ctx.Err()
			}
			n++
			if l.err != nil {
				return inputLineError(n, l.err)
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

// inputLineError describes why line n, counted from 1, could not be read.
func inputLineError(n int, err error) error {
	switch {
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return err
	case errors.Is(err, bufio.ErrTooLong):
		return &userError{
			exitFailure, fmt.Sprintf("line %d of standard input was not published", n),
			fmt.Sprintf("it is longer than %s, the limit for one record", formatBytes(maxRecordBytes)),
			"retry with shorter lines",
		}
	}
	return &userError{exitFailure, "cannot read standard input", rootCause(err).Error(), "retry with a readable input"}
}

// An inputLine is a line of standard input or a read error.
type inputLine struct {
	text []byte
	err  error
}

// readLines returns a channel of the lines of r, which is closed at the end of the input. It reads
// in a goroutine, because a read cannot be interrupted. After ctx has ended, the goroutine starts
// no further read; it sends the complete lines that it has already read and then the context's
// error. Closing done stops the goroutine early.
func readLines(ctx context.Context, r io.Reader, done <-chan struct{}) <-chan inputLine {
	lines := make(chan inputLine)
	go func() {
		defer close(lines)
		input := &cancelableReader{ctx: ctx, r: r}
		scanner := bufio.NewScanner(input)
		scanner.Buffer(make([]byte, 64<<10), maxRecordBytes)
		// Unlike bufio.ScanLines, this keeps a carriage return, and drops a line that an error has
		// cut.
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
			case lines <- inputLine{text: bytes.Clone(scanner.Bytes())}:
			case <-done:
				return
			}
		}
		if err := scanner.Err(); err != nil {
			select {
			case lines <- inputLine{err: err}:
			case <-done:
			}
		}
	}()
	return lines
}

// A cancelableReader is an io.Reader that starts no read after its context has ended. It also
// records whether the end of the input was reached.
type cancelableReader struct {
	ctx   context.Context
	r     io.Reader
	atEOF bool
}

func (in *cancelableReader) Read(b []byte) (int, error) {
	if err := in.ctx.Err(); err != nil {
		return 0, err
	}
	n, err := in.r.Read(b)
	in.atEOF = err == io.EOF && in.ctx.Err() == nil // the same signal may have killed the writer mid-line
	return n, err
}

// readFileAsRecord returns the content of a file, or of standard input for "-", as one record.
func (a *app) readFileAsRecord(ctx context.Context, path string) ([]byte, error) {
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
		content, err := io.ReadAll(io.LimitReader(r, maxRecordBytes+1))
		results <- result{content, err}
	}()
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case r := <-results:
		if len(r.content) > maxRecordBytes {
			return nil, &userError{
				exitFailure, fmt.Sprintf("file %q was not published", path),
				fmt.Sprintf("it is larger than %s, the limit for one record", formatBytes(maxRecordBytes)),
				"retry with a smaller file",
			}
		}
		return r.content, r.err
	}
}
