package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/broker"
	"felix/client"
)

// Parameters of the demo. It first publishes records one at a time to measure latency, and then
// from many publishers at once to measure throughput. Each publisher has its own keys, so the
// expected order within a key is that publisher's send order.
const (
	demoStream        = "demo"
	demoShards        = 48
	demoSerialRecords = 1000 // records published one at a time, before the load phase
	demoRecords       = 500_000
	demoPublishers    = 64
	demoInFlight      = 64 // unacknowledged records per publisher
	demoKeys          = 16 // keys per publisher
	demoPayloadBytes  = 256
	demoIdleTimeout   = 30 * time.Second // the demo fails if no record arrives for this long
	demoEndMarker     = "end"            // payload of the last record of each shard
	maxDemoRecords    = 10_000_000
	// demoHeaderBytes covers the checksum, record number, sequence number and send time.
	demoHeaderBytes = 4 + 8 + 8 + 4
	maxLatencyNanos = int64(10 * time.Minute)
	latencyDigits   = 3 // significant digits of the latency histograms
)

func (a *app) demoCommand() *cobra.Command {
	records, memory := 0, false
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Run a self-contained demo that publishes and verifies records",
		Long: `Start a temporary broker with default settings and send records to it over real sockets: first one
at a time to measure ack latency, then from 64 publishers to measure throughput. The demo verifies
that every acknowledged record arrives exactly once and in order within its key.

It then kills a work queue consumer in the middle of a job, and verifies that other consumers finish
the remaining jobs and that no acknowledged job is redelivered. It exits with 1 if any check fails.

The stream is stored in a temporary directory, and records are acknowledged after they are on disk.
Use --memory for an in-memory stream.`,
		Args:        withArgs(0, 0, "no arguments"),
		Annotations: map[string]string{outputsAnnotation: "table json yaml"},
		RunE: func(cmd *cobra.Command, _ []string) error {
			if records < demoPublishers || records > maxDemoRecords {
				return usageError(cmd, fmt.Sprintf("--records is %d; it must be between %d and %d",
					records, demoPublishers, maxDemoRecords))
			}
			return a.demo(cmd.Context(), records/demoPublishers, memory)
		},
	}
	cmd.Flags().IntVar(&records, "records", demoRecords, "number of records to publish under load")
	cmd.Flags().BoolVar(&memory, "memory", false, "keep the stream in memory")
	cmd.AddCommand(a.demoClusterCommand())
	return cmd
}

// demoResult is the result of `felix demo`. The field order defines the JSON output.
type demoResult struct {
	PayloadBytes  int            `json:"payload_bytes"`
	Shards        int            `json:"shards"`
	Storage       string         `json:"storage"`         // disk or memory
	Fsync         string         `json:"fsync,omitempty"` // fsync mode of a durable stream
	Cores         int            `json:"cores"`
	SerialRecords int            `json:"serial_records"`           // records published one at a time
	Ack           latencySummary `json:"serial_ack_micros"`        // ack latency of the serial records
	EndToEnd      latencySummary `json:"serial_end_to_end_micros"` // their latency from publisher to subscriber
	Records       int            `json:"records"`                  // records published under load
	Publishers    int            `json:"publishers"`
	InFlight      int            `json:"in_flight"`
	Seconds       float64        `json:"seconds"` // from the first publish under load to the last record at the subscriber
	PerSecond     float64        `json:"records_per_second"`
	Acknowledged  int            `json:"acknowledged"` // this and the following counts cover both phases
	Rejected      int            `json:"rejected"`
	Delivered     int            `json:"delivered"`
	Lost          int            `json:"lost"`
	Duplicated    int            `json:"duplicated"`
	OutOfOrder    int            `json:"out_of_order"`
	Corrupt       int            `json:"corrupt"` // payload, shard or offset differs from the publish

	Queue *queueResult `json:"queue"`
}

// failureCount returns the number of records that failed a check.
func (r *demoResult) failureCount() int {
	n := r.Rejected + r.Lost + r.Duplicated + r.OutOfOrder + r.Corrupt
	if r.Queue != nil {
		n += r.Queue.Lost + r.Queue.RedeliveredAfterAck
	}
	return n
}

// A latencySummary summarizes a latency distribution in microseconds.
type latencySummary struct {
	P50 float64 `json:"p50"`
	P99 float64 `json:"p99"`
	Max float64 `json:"max"`
}

func newLatencySummary(h *hdrhistogram.Histogram) latencySummary {
	micros := func(nanos int64) float64 { return float64(nanos/100) / 10 }
	return latencySummary{micros(h.ValueAtPercentile(50)), micros(h.ValueAtPercentile(99)), micros(h.Max())}
}

func (s latencySummary) String() string {
	text := func(micros float64) string { return durationText(time.Duration(micros * float64(time.Microsecond))) }
	return fmt.Sprintf("p50 %s, p99 %s, max %s", text(s.P50), text(s.P99), text(s.Max))
}

// demo runs the demo with perPublisher records from each publisher.
func (a *app) demo(ctx context.Context, perPublisher int, memory bool) error {
	server, err := broker.Start(ctx, broker.Config{})
	if err != nil {
		return &userError{
			exitFailure, "the demo broker did not start", strings.ReplaceAll(err.Error(), "\n", "; "),
			"fix the cause and retry",
		}
	}
	defer server.Close()
	config := broker.StreamConfig{
		Name: demoStream, Shards: demoShards, Durable: true, FsyncMode: broker.OnCommit, HasFsyncMode: true,
	}
	if memory {
		config = broker.StreamConfig{Name: demoStream, Shards: demoShards, OnSlow: broker.Block}
	}
	if err := server.CreateStream(ctx, config); err != nil {
		return &userError{exitFailure, "cannot create the demo stream", err.Error(), "retry the command"}
	}
	run := newDemoRun(server, perPublisher)
	result, err := run.publishAndVerify(ctx)
	if err != nil {
		return err
	}
	result.Queue, err = run.runQueueDemo(ctx)
	if err != nil {
		return err
	}
	result.Cores, _ = server.Cores()
	result.Storage = "memory"
	if !memory {
		result.Storage, result.Fsync = "disk", config.FsyncMode.String()
	}
	if a.isStructuredOutput() {
		err = a.printData(result)
	} else {
		err = a.printDemo(result)
	}
	if err != nil {
		return err
	}
	if n := result.failureCount(); n > 0 {
		return &userError{
			exitFailure, fmt.Sprintf("%s failed verification", pluralize(n, "record")),
			fmt.Sprintf("%d rejected, %d lost, %d duplicated, %d out of order, %d corrupt; "+
				"work queue: %d lost, %d redelivered after their ack",
				result.Rejected, result.Lost, result.Duplicated, result.OutOfOrder, result.Corrupt,
				result.Queue.Lost, result.Queue.RedeliveredAfterAck),
			hintReportBug,
		}
	}
	return nil
}

// A demoRun tracks the records that the demo has published, had acknowledged and received.
type demoRun struct {
	broker       *broker.Broker
	perPublisher int
	started      time.Time // origin of the timestamps in payloads
	loadStarted  time.Time // time of the first publish under load
	lastReceived time.Time // time at which the subscriber received the last record

	// The first three slices are indexed by record number: the serial records come first, then one
	// range per publisher. Publishers write acked, and the subscriber writes the other slices. They
	// are compared after all goroutines have finished.
	acked []demoPosition
	seen  []bool // whether the subscriber received the record
	// receivedAt is the position at which the subscriber received the record.
	receivedAt   []demoPosition
	nextSequence []uint64 // next expected sequence number, by key

	acks, endToEnd *hdrhistogram.Histogram
	result         demoResult
}

// A demoPosition is the shard and offset of a record.
type demoPosition struct {
	known  bool
	shard  uint32
	offset uint64
}

func newDemoRun(broker *broker.Broker, perPublisher int) *demoRun {
	n := demoSerialRecords + perPublisher*demoPublishers
	return &demoRun{
		broker: broker, perPublisher: perPublisher,
		acked: make([]demoPosition, n), seen: make([]bool, n), receivedAt: make([]demoPosition, n),
		nextSequence: make([]uint64, (1+demoPublishers)*demoKeys),
		acks:         newHistogram(), endToEnd: newHistogram(),
		result: demoResult{
			PayloadBytes: demoPayloadBytes, Shards: demoShards, SerialRecords: demoSerialRecords,
			Records: n - demoSerialRecords, Publishers: demoPublishers, InFlight: demoInFlight,
		},
	}
}

func newHistogram() *hdrhistogram.Histogram {
	return hdrhistogram.New(1, maxLatencyNanos, latencyDigits)
}

// keyAndSequence returns the key index of a record and its sequence number within that key.
func (d *demoRun) keyAndSequence(number int) (key int, sequence uint64) {
	group, n := 0, number
	if number >= demoSerialRecords {
		group, n = 1+(number-demoSerialRecords)/d.perPublisher, (number-demoSerialRecords)%d.perPublisher
	}
	return group*demoKeys + n%demoKeys, uint64(n / demoKeys)
}

// dial connects a new client to the demo broker.
func (d *demoRun) dial(ctx context.Context) (*client.Client, error) {
	return client.Dial(ctx, d.broker.Addr().String(), client.WithCAFile(d.broker.CAFile()))
}

// publishAndVerify subscribes, publishes all records, and compares the received records with the
// acks.
func (d *demoRun) publishAndVerify(ctx context.Context) (*demoResult, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	reader, err := d.dial(ctx)
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	sub, err := reader.Subscribe(ctx, demoStream, client.FromEarliest())
	if err != nil {
		return nil, err
	}
	defer sub.Close()
	writer, err := d.dial(ctx)
	if err != nil {
		return nil, err
	}
	defer writer.Close()

	d.started = time.Now()
	published := make(chan error, 1)
	go func() {
		err := d.publish(ctx, writer)
		if err != nil {
			cancel()
		}
		published <- err
	}()
	readErr := d.receive(ctx, sub)
	if readErr != nil {
		cancel() // otherwise backpressure would block the publishers forever
	}
	for _, err := range []error{<-published, readErr} {
		if err != nil && !errors.Is(err, context.Canceled) {
			return nil, err
		}
	}
	if readErr != nil {
		return nil, readErr
	}
	d.compare()
	return &d.result, nil
}

// publish sends the serial records, then runs all publishers concurrently, and finally writes an
// end marker to each shard. A record that has not arrived before the marker is lost.
func (d *demoRun) publish(ctx context.Context, c *client.Client) error {
	keys := make([]string, len(d.nextSequence))
	for i := range keys {
		keys[i] = fmt.Sprintf("key-%d", i)
	}
	payload := make([]byte, demoPayloadBytes)
	for number := range demoSerialRecords {
		sentAt := time.Now()
		key := d.fillPayload(payload, number, sentAt)
		ack, err := c.Publish(ctx, demoStream, payload, client.Key(keys[key]))
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err == nil { // compare counts a record without an ack as rejected
			d.acks.RecordValue(int64(time.Since(sentAt)))
			d.acked[number] = demoPosition{true, ack.Shard, uint64(ack.Offset)}
		}
	}
	d.loadStarted = time.Now()
	var publishers sync.WaitGroup
	var failures [demoPublishers]error
	for i := range demoPublishers {
		publishers.Go(func() { failures[i] = d.runPublisher(ctx, c, i, keys) })
	}
	publishers.Wait()
	if err := errors.Join(failures[:]...); err != nil {
		return err
	}
	for shard := range uint32(demoShards) {
		if _, err := c.Publish(ctx, demoStream, []byte(demoEndMarker), client.ToShard(shard)); err != nil {
			return err
		}
	}
	return nil
}

// runPublisher sends the records of publisher i and waits for all their acks.
func (d *demoRun) runPublisher(ctx context.Context, c *client.Client, i int, keys []string) error {
	p, err := c.Publisher(demoStream)
	if err != nil {
		return err
	}
	inFlightSlots := make(chan struct{}, demoInFlight)
	payload := make([]byte, demoPayloadBytes)
	for n := range d.perPublisher {
		select {
		case inFlightSlots <- struct{}{}:
		case <-ctx.Done():
			return ctx.Err()
		}
		number := demoSerialRecords + i*d.perPublisher + n
		key := d.fillPayload(payload, number, time.Now())
		p.PublishAsync(ctx, payload, func(ack client.Ack, err error) {
			if err == nil {
				d.acked[number] = demoPosition{true, ack.Shard, uint64(ack.Offset)}
			}
			<-inFlightSlots
		}, client.Key(keys[key]))
	}
	return p.Close(ctx)
}

// fillPayload writes the payload of a record and returns its key.
func (d *demoRun) fillPayload(payload []byte, number int, sentAt time.Time) (key int) {
	key, sequence := d.keyAndSequence(number)
	fillDemoPayload(payload, number, sequence, sentAt.Sub(d.started))
	return key
}

// fillDemoPayload writes a checksum, the record number, the sequence number within the key, the
// send time and filler bytes to payload. The checksum covers all bytes after it.
func fillDemoPayload(payload []byte, number int, sequence uint64, sentAt time.Duration) {
	binary.BigEndian.PutUint32(payload[4:], uint32(number))
	binary.BigEndian.PutUint64(payload[8:], sequence)
	binary.BigEndian.PutUint64(payload[16:], uint64(sentAt))
	for i := demoHeaderBytes; i < len(payload); i++ {
		payload[i] = byte(number + i)
	}
	binary.BigEndian.PutUint32(payload, crc32.ChecksumIEEE(payload[4:]))
}

// readDemoPayload decodes a payload that fillDemoPayload wrote. ok is false if its size or checksum
// is wrong.
func readDemoPayload(payload []byte) (number int, sequence uint64, sentAt time.Duration, ok bool) {
	if len(payload) != demoPayloadBytes || crc32.ChecksumIEEE(payload[4:]) != binary.BigEndian.Uint32(payload) {
		return 0, 0, 0, false
	}
	number = int(binary.BigEndian.Uint32(payload[4:]))
	sequence = binary.BigEndian.Uint64(payload[8:])
	sentAt = time.Duration(binary.BigEndian.Uint64(payload[16:]))
	return number, sequence, sentAt, true
}

// receive checks records until it has seen every shard's end marker. It fails if no record arrives
// for demoIdleTimeout.
func (d *demoRun) receive(ctx context.Context, sub *client.Subscription) error {
	reading, stop := context.WithCancel(ctx)
	defer stop()
	idleTimer := time.AfterFunc(demoIdleTimeout, stop)
	defer idleTimer.Stop()
	ended := 0
	for m, err := range sub.All(reading) {
		if errors.As(err, new(*client.GapError)) {
			continue // compare counts the missing records
		}
		if reading.Err() != nil {
			break
		}
		if err != nil {
			return err
		}
		idleTimer.Reset(demoIdleTimeout)
		if string(m.Data) != demoEndMarker {
			d.checkRecord(m.Shard, uint64(m.Offset), m.Data)
			d.lastReceived = time.Now()
			continue
		}
		ended++
		if ended == demoShards {
			return nil
		}
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return &userError{
		exitUnavailable, "the demo timed out",
		fmt.Sprintf("%d of %d records arrived, and then none for %v", d.result.Delivered, len(d.seen), demoIdleTimeout),
		hintReportBug,
	}
}

// checkRecord checks a received record for corruption, duplication and order.
func (d *demoRun) checkRecord(shard uint32, offset uint64, payload []byte) {
	number, sequence, sentAt, ok := readDemoPayload(payload)
	if !ok || number >= len(d.seen) {
		d.result.Corrupt++
		return
	}
	if number < demoSerialRecords {
		d.endToEnd.RecordValue(int64(time.Since(d.started) - sentAt))
	}
	if d.seen[number] {
		d.result.Duplicated++
		return
	}
	d.seen[number] = true
	d.receivedAt[number] = demoPosition{true, shard, offset}
	d.result.Delivered++
	key, _ := d.keyAndSequence(number)
	if sequence < d.nextSequence[key] {
		d.result.OutOfOrder++
		return
	}
	d.nextSequence[key] = sequence + 1
}

// compare matches the received records against the acks and completes the result.
func (d *demoRun) compare() {
	r := &d.result
	for number, ack := range d.acked {
		switch {
		case !ack.known:
			r.Rejected++
		case !d.seen[number]:
			r.Acknowledged++
			r.Lost++
		default:
			r.Acknowledged++
			if d.receivedAt[number] != ack {
				r.Corrupt++
			}
		}
	}
	r.Seconds = d.lastReceived.Sub(d.loadStarted).Seconds()
	r.PerSecond = math.Floor(float64(r.Records) / r.Seconds)
	r.Ack, r.EndToEnd = newLatencySummary(d.acks), newLatencySummary(d.endToEnd)
}

// printDemo prints the result tables and suggests commands to try next.
func (a *app) printDemo(r *demoResult) error {
	stored := "An in-memory stream"
	if r.Storage == "disk" {
		stored = "A durable stream (" + r.Fsync + ": an ack means on disk)"
	}
	fmt.Fprintf(a.stdout, "%s, %s, %s, TLS\n", stored, pluralize(r.Shards, "shard"), pluralize(r.Cores, "core"))
	size, all := bytesText(int64(r.PayloadBytes)), humanize.Comma(int64(r.SerialRecords+r.Records))
	number := func(n int) string { return humanize.Comma(int64(n)) }
	for _, part := range []struct {
		title string
		rows  [][]string
	}{
		{fmt.Sprintf("One at a time: %s of %s", pluralize(r.SerialRecords, "record"), size), [][]string{
			{"  ack", r.Ack.String()},
			{"  end to end", r.EndToEnd.String()},
		}},
		{fmt.Sprintf("Under load: %s of %s from %d publishers with %d in flight each",
			pluralize(r.Records, "record"), size, r.Publishers, r.InFlight), [][]string{
			{"  rate", fmt.Sprintf("%s records/s, %s/s",
				number(int(r.PerSecond)), bytesText(int64(r.PerSecond)*int64(r.PayloadBytes)))},
		}},
		{fmt.Sprintf("Checked: all %s records", all), [][]string{
			{"  acknowledged", number(r.Acknowledged)},
			{"  delivered", number(r.Delivered)},
			{"  lost", number(r.Lost)},
			{"  duplicated", number(r.Duplicated)},
			{"  out of order", number(r.OutOfOrder)},
		}},
		{fmt.Sprintf("A work queue: %s, one worker killed on its job number %d",
			pluralize(r.Queue.Jobs, "job"), r.Queue.AckedByKilled+1), r.Queue.rows()},
	} {
		fmt.Fprintf(a.stdout, "\n%s\n", part.title)
		if err := printTable(a.stdout, nil, part.rows); err != nil {
			return err
		}
	}
	felixd, tool := commandNames()
	_, err := fmt.Fprintf(a.stdout, "\nNext, run each of these in its own terminal:\n\n"+
		"  %s\n  %s sub orders --from earliest\n  %s pub orders hello\n", felixd, tool, tool)
	return err
}

// commandNames returns the shell commands that run felixd and felix. Under "go run" they are "go
// run" commands too, because the binary is in a temporary directory.
func commandNames() (felixd, felix string) {
	executable, err := os.Executable()
	if err == nil && strings.Contains(executable, string(filepath.Separator)+"go-build") {
		return "go run ./cmd/felixd", "go run ./cmd/felix"
	}
	return "felixd", "felix"
}
