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
	demoStreamName           = "demo"
	demoShardCount           = 48
	demoSerialRecordCount    = 1000 // records published one at a time, before the load phase
	defaultDemoRecordCount   = 500_000
	demoPublisherCount       = 64
	demoInFlightPerPublisher = 64 // unacknowledged records per publisher
	demoKeysPerPublisher     = 16 // keys per publisher
	demoPayloadBytes         = 256
	demoIdleTimeout          = 30 * time.Second // the demo fails if no record arrives for this long
	demoEndMarker            = "end"            // payload of the last record of each shard
	maxDemoRecords           = 10_000_000
	// demoPayloadHeaderBytes covers the checksum, record number, sequence number and send time.
	demoPayloadHeaderBytes     = 4 + 8 + 8 + 4
	histogramMaxLatencyNanos   = int64(10 * time.Minute)
	histogramSignificantDigits = 3 // significant digits of the latency histograms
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
		Args:        requireArgCount(0, 0, "no arguments"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"},
		RunE: func(cmd *cobra.Command, _ []string) error {
			if records < demoPublisherCount || records > maxDemoRecords {
				return usageError(cmd, fmt.Sprintf("--records is %d; it must be between %d and %d",
					records, demoPublisherCount, maxDemoRecords))
			}
			return a.runDemo(cmd.Context(), records/demoPublisherCount, memory)
		},
	}
	cmd.Flags().IntVar(&records, "records", defaultDemoRecordCount, "number of records to publish under load")
	cmd.Flags().BoolVar(&memory, "memory", false, "keep the stream in memory")
	cmd.AddCommand(a.demoClusterCommand())
	return cmd
}

// demoResult is the result of `felix demo`. The field order defines the JSON output.
type demoResult struct {
	PayloadBytes     int            `json:"payload_bytes"`
	Shards           int            `json:"shards"`
	StorageKind      string         `json:"storage"`         // disk or memory
	FsyncMode        string         `json:"fsync,omitempty"` // fsync mode of a durable stream
	Cores            int            `json:"cores"`
	SerialRecords    int            `json:"serial_records"`    // records published one at a time
	SerialAckLatency latencySummary `json:"serial_ack_micros"` // ack latency of the serial records
	// end-to-end latency of the serial records
	SerialEndToEndLatency latencySummary `json:"serial_end_to_end_micros"`
	LoadPhaseRecords      int            `json:"records"` // records published under load
	Publishers            int            `json:"publishers"`
	InFlightPerPublisher  int            `json:"in_flight"`
	// from the first publish under load to the last delivery
	LoadPhaseSeconds  float64 `json:"seconds"`
	RecordsPerSecond  float64 `json:"records_per_second"`
	AckedRecords      int     `json:"acknowledged"` // all record counts from here on cover both phases
	RejectedRecords   int     `json:"rejected"`
	DeliveredRecords  int     `json:"delivered"`
	LostRecords       int     `json:"lost"`
	DuplicatedRecords int     `json:"duplicated"`
	OutOfOrderRecords int     `json:"out_of_order"`
	CorruptRecords    int     `json:"corrupt"` // payload, shard or offset differs from the publish

	QueueDemo *queueDemoResult `json:"queue"`
}

// failureCount returns the number of records that failed a check.
func (r *demoResult) failureCount() int {
	n := r.RejectedRecords + r.LostRecords + r.DuplicatedRecords + r.OutOfOrderRecords + r.CorruptRecords
	if r.QueueDemo != nil {
		n += r.QueueDemo.LostJobs + r.QueueDemo.RedeliveredAfterAck
	}
	return n
}

// A latencySummary summarizes a latency distribution in microseconds.
type latencySummary struct {
	P50Micros float64 `json:"p50"`
	P99Micros float64 `json:"p99"`
	MaxMicros float64 `json:"max"`
}

func newLatencySummary(h *hdrhistogram.Histogram) latencySummary {
	micros := func(nanos int64) float64 { return float64(nanos/100) / 10 }
	return latencySummary{micros(h.ValueAtPercentile(50)), micros(h.ValueAtPercentile(99)), micros(h.Max())}
}

func (s latencySummary) String() string {
	text := func(micros float64) string { return formatDuration(time.Duration(micros * float64(time.Microsecond))) }
	return fmt.Sprintf("p50 %s, p99 %s, max %s", text(s.P50Micros), text(s.P99Micros), text(s.MaxMicros))
}

// runDemo runs the demo with recordsPerPublisher records from each publisher.
func (a *app) runDemo(ctx context.Context, perPublisher int, memory bool) error {
	server, err := broker.Start(ctx, broker.Config{})
	if err != nil {
		return &userError{
			exitFailure, "the demo broker did not start", strings.ReplaceAll(err.Error(), "\n", "; "),
			"fix the cause and retry",
		}
	}
	defer server.Close()
	config := broker.StreamConfig{
		Name: demoStreamName, Shards: demoShardCount, Durable: true, FsyncMode: broker.OnCommit, HasFsyncMode: true,
	}
	if memory {
		config = broker.StreamConfig{Name: demoStreamName, Shards: demoShardCount, OnSlow: broker.Block, InMemory: true}
	}
	if err := server.CreateStream(ctx, config); err != nil {
		return &userError{exitFailure, "cannot create the demo stream", err.Error(), "retry the command"}
	}
	run := newDemoRun(server, perPublisher)
	result, err := run.publishAndVerify(ctx)
	if err != nil {
		return err
	}
	result.QueueDemo, err = run.runQueueDemo(ctx)
	if err != nil {
		return err
	}
	result.Cores, _ = server.Cores()
	result.StorageKind = "memory"
	if !memory {
		result.StorageKind, result.FsyncMode = "disk", config.FsyncMode.String()
	}
	if a.isStructuredOutput() {
		err = a.printStructured(result)
	} else {
		err = a.printDemoResult(result)
	}
	if err != nil {
		return err
	}
	if n := result.failureCount(); n > 0 {
		return &userError{
			exitFailure, fmt.Sprintf("%s failed verification", pluralize(n, "record")),
			fmt.Sprintf("%d rejected, %d lost, %d duplicated, %d out of order, %d corrupt; "+
				"work queue: %d lost, %d redelivered after their ack",
				result.RejectedRecords, result.LostRecords, result.DuplicatedRecords,
				result.OutOfOrderRecords, result.CorruptRecords,
				result.QueueDemo.LostJobs, result.QueueDemo.RedeliveredAfterAck),
			hintReportBug,
		}
	}
	return nil
}

// A demoRun holds the state of `felix demo`. It tracks which records were published, acknowledged
// and received.
type demoRun struct {
	broker              *broker.Broker
	recordsPerPublisher int
	startTime           time.Time // origin of the timestamps in payloads
	loadPhaseStartTime  time.Time // time of the first publish under load
	lastReceiveTime     time.Time // time at which the subscriber received the last record

	// ackedPositions and receivedPositions are indexed by record number. The records
	// that are published one at a time come first, followed by one range per publisher. The
	// publishers write ackedPositions, and the subscriber writes receivedPositions. The slices
	// are compared after all goroutines have finished.
	ackedPositions []recordPosition
	// receivedPositions is the position at which the subscriber received the record.
	receivedPositions []recordPosition
	nextSequenceByKey []uint64 // next expected sequence number, by key

	ackLatencies, endToEndLatencies *hdrhistogram.Histogram
	result                          demoResult
}

// A recordPosition is the shard and offset of a record.
type recordPosition struct {
	isSet  bool
	shard  uint32
	offset uint64
}

func newDemoRun(broker *broker.Broker, perPublisher int) *demoRun {
	n := demoSerialRecordCount + perPublisher*demoPublisherCount
	return &demoRun{
		broker: broker, recordsPerPublisher: perPublisher,
		ackedPositions: make([]recordPosition, n), receivedPositions: make([]recordPosition, n),
		nextSequenceByKey: make([]uint64, (1+demoPublisherCount)*demoKeysPerPublisher),
		ackLatencies:      newLatencyHistogram(), endToEndLatencies: newLatencyHistogram(),
		result: demoResult{
			PayloadBytes: demoPayloadBytes, Shards: demoShardCount, SerialRecords: demoSerialRecordCount,
			LoadPhaseRecords: n - demoSerialRecordCount, Publishers: demoPublisherCount,
			InFlightPerPublisher: demoInFlightPerPublisher,
		},
	}
}

func newLatencyHistogram() *hdrhistogram.Histogram {
	return hdrhistogram.New(1, histogramMaxLatencyNanos, histogramSignificantDigits)
}

// keyAndSequence returns the key index of a record and its sequence number within that key.
func (d *demoRun) keyAndSequence(number int) (key int, sequence uint64) {
	group, n := 0, number
	if number >= demoSerialRecordCount {
		group, n = 1+(number-demoSerialRecordCount)/d.recordsPerPublisher, (number-demoSerialRecordCount)%d.recordsPerPublisher
	}
	return group*demoKeysPerPublisher + n%demoKeysPerPublisher, uint64(n / demoKeysPerPublisher)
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
	sub, err := reader.Subscribe(ctx, demoStreamName, client.FromEarliest())
	if err != nil {
		return nil, err
	}
	defer sub.Close()
	writer, err := d.dial(ctx)
	if err != nil {
		return nil, err
	}
	defer writer.Close()

	d.startTime = time.Now()
	published := make(chan error, 1)
	go func() {
		err := d.publish(ctx, writer)
		if err != nil {
			cancel()
		}
		published <- err
	}()
	readErr := d.receiveRecords(ctx, sub)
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
	d.compareAckedWithReceived()
	return &d.result, nil
}

// publish sends the serial records, then runs all publishers concurrently, and finally writes an
// end marker to each shard. A record that has not arrived before the marker is lost.
func (d *demoRun) publish(ctx context.Context, c *client.Client) error {
	keys := make([]string, len(d.nextSequenceByKey))
	for i := range keys {
		keys[i] = fmt.Sprintf("key-%d", i)
	}
	payload := make([]byte, demoPayloadBytes)
	for number := range demoSerialRecordCount {
		sentAt := time.Now()
		key := d.fillPayload(payload, number, sentAt)
		ack, err := c.Publish(ctx, demoStreamName, payload, client.Key(keys[key]))
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err == nil { // compare counts a record without an ack as rejected
			d.ackLatencies.RecordValue(int64(time.Since(sentAt)))
			d.ackedPositions[number] = recordPosition{true, ack.Shard, uint64(ack.Offset)}
		}
	}
	d.loadPhaseStartTime = time.Now()
	var publishers sync.WaitGroup
	var failures [demoPublisherCount]error
	for i := range demoPublisherCount {
		publishers.Go(func() { failures[i] = d.runPublisher(ctx, c, i, keys) })
	}
	publishers.Wait()
	if err := errors.Join(failures[:]...); err != nil {
		return err
	}
	for shard := range uint32(demoShardCount) {
		if _, err := c.Publish(ctx, demoStreamName, []byte(demoEndMarker), client.ToShard(shard)); err != nil {
			return err
		}
	}
	return nil
}

// runPublisher sends the records of publisher i and waits for all their acks.
func (d *demoRun) runPublisher(ctx context.Context, c *client.Client, i int, keys []string) error {
	p, err := c.Publisher(demoStreamName)
	if err != nil {
		return err
	}
	inFlightSlots := make(chan struct{}, demoInFlightPerPublisher)
	payload := make([]byte, demoPayloadBytes)
	for n := range d.recordsPerPublisher {
		select {
		case inFlightSlots <- struct{}{}:
		case <-ctx.Done():
			return ctx.Err()
		}
		number := demoSerialRecordCount + i*d.recordsPerPublisher + n
		key := d.fillPayload(payload, number, time.Now())
		p.PublishAsync(ctx, payload, func(ack client.Ack, err error) {
			if err == nil {
				d.ackedPositions[number] = recordPosition{true, ack.Shard, uint64(ack.Offset)}
			}
			<-inFlightSlots
		}, client.Key(keys[key]))
	}
	return p.Close(ctx)
}

// fillPayload writes the payload of a record and returns its key.
func (d *demoRun) fillPayload(payload []byte, number int, sentAt time.Time) (key int) {
	key, sequence := d.keyAndSequence(number)
	fillDemoPayload(payload, number, sequence, sentAt.Sub(d.startTime))
	return key
}

// fillDemoPayload writes a checksum, the record number, the sequence number within the key, the
// send time and filler bytes to payload. The checksum covers all bytes after it.
func fillDemoPayload(payload []byte, number int, sequence uint64, sentAt time.Duration) {
	binary.BigEndian.PutUint32(payload[4:], uint32(number))
	binary.BigEndian.PutUint64(payload[8:], sequence)
	binary.BigEndian.PutUint64(payload[16:], uint64(sentAt))
	for i := demoPayloadHeaderBytes; i < len(payload); i++ {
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

// receiveRecords checks records until it has seen every shard's end marker. It fails if no record
// arrives for demoIdleTimeout.
func (d *demoRun) receiveRecords(ctx context.Context, sub *client.Subscription) error {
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
			d.lastReceiveTime = time.Now()
			continue
		}
		ended++
		if ended == demoShardCount {
			return nil
		}
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return &userError{
		exitUnavailable, "the demo timed out",
		fmt.Sprintf("%d of %d records arrived, and then none for %v",
			d.result.DeliveredRecords, len(d.receivedPositions), demoIdleTimeout),
		hintReportBug,
	}
}

// checkRecord checks a received record for corruption, duplication and order.
func (d *demoRun) checkRecord(shard uint32, offset uint64, payload []byte) {
	number, sequence, sentAt, ok := readDemoPayload(payload)
	if !ok || number >= len(d.receivedPositions) {
		d.result.CorruptRecords++
		return
	}
	if number < demoSerialRecordCount {
		d.endToEndLatencies.RecordValue(int64(time.Since(d.startTime) - sentAt))
	}
	if d.receivedPositions[number].isSet {
		d.result.DuplicatedRecords++
		return
	}
	d.receivedPositions[number] = recordPosition{true, shard, offset}
	d.result.DeliveredRecords++
	key, _ := d.keyAndSequence(number)
	if sequence < d.nextSequenceByKey[key] {
		d.result.OutOfOrderRecords++
		return
	}
	d.nextSequenceByKey[key] = sequence + 1
}

// compareAckedWithReceived matches the received records against the acks and completes the result.
func (d *demoRun) compareAckedWithReceived() {
	r := &d.result
	for number, ack := range d.ackedPositions {
		switch {
		case !ack.isSet:
			r.RejectedRecords++
		case !d.receivedPositions[number].isSet:
			r.AckedRecords++
			r.LostRecords++
		default:
			r.AckedRecords++
			if d.receivedPositions[number] != ack {
				r.CorruptRecords++
			}
		}
	}
	r.LoadPhaseSeconds = d.lastReceiveTime.Sub(d.loadPhaseStartTime).Seconds()
	r.RecordsPerSecond = math.Floor(float64(r.LoadPhaseRecords) / r.LoadPhaseSeconds)
	r.SerialAckLatency, r.SerialEndToEndLatency = newLatencySummary(d.ackLatencies), newLatencySummary(d.endToEndLatencies)
}

// printDemoResult prints the result tables and suggests commands to try next.
func (a *app) printDemoResult(r *demoResult) error {
	stored := "An in-memory stream"
	if r.StorageKind == "disk" {
		stored = "A durable stream (" + r.FsyncMode + ": an ack means on disk)"
	}
	fmt.Fprintf(a.stdout, "%s, %s, %s, TLS\n", stored, pluralize(r.Shards, "shard"), pluralize(r.Cores, "core"))
	size, all := formatBytes(int64(r.PayloadBytes)), humanize.Comma(int64(r.SerialRecords+r.LoadPhaseRecords))
	number := func(n int) string { return humanize.Comma(int64(n)) }
	for _, part := range []struct {
		title string
		rows  [][]string
	}{
		{fmt.Sprintf("One at a time: %s of %s", pluralize(r.SerialRecords, "record"), size), [][]string{
			{"  ack", r.SerialAckLatency.String()},
			{"  end to end", r.SerialEndToEndLatency.String()},
		}},
		{fmt.Sprintf("Under load: %s of %s from %d publishers with %d in flight each",
			pluralize(r.LoadPhaseRecords, "record"), size, r.Publishers, r.InFlightPerPublisher), [][]string{
			{"  rate", fmt.Sprintf("%s records/s, %s/s",
				number(int(r.RecordsPerSecond)), formatBytes(int64(r.RecordsPerSecond)*int64(r.PayloadBytes)))},
		}},
		{fmt.Sprintf("Checked: all %s records", all), [][]string{
			{"  acknowledged", number(r.AckedRecords)},
			{"  delivered", number(r.DeliveredRecords)},
			{"  lost", number(r.LostRecords)},
			{"  duplicated", number(r.DuplicatedRecords)},
			{"  out of order", number(r.OutOfOrderRecords)},
		}},
		{fmt.Sprintf("A work queue: %s, one worker killed on its job number %d",
			pluralize(r.QueueDemo.JobCount, "job"), r.QueueDemo.AckedByKilledWorker+1), r.QueueDemo.tableRows()},
	} {
		fmt.Fprintf(a.stdout, "\n%s\n", part.title)
		if err := printTable(a.stdout, nil, part.rows); err != nil {
			return err
		}
	}
	felixd, tool := shellCommandNames()
	_, err := fmt.Fprintf(a.stdout, "\nNext, run each of these in its own terminal:\n\n"+
		"  %s\n  %s sub orders --from earliest\n  %s pub orders hello\n", felixd, tool, tool)
	return err
}

// shellCommandNames returns the shell commands that run felixd and felix. Under "go run" they are
// "go run" commands too, because the binary is in a temporary directory.
func shellCommandNames() (felixd, felix string) {
	executable, err := os.Executable()
	if err == nil && strings.Contains(executable, string(filepath.Separator)+"go-build") {
		return "go run ./cmd/felixd", "go run ./cmd/felix"
	}
	return "felixd", "felix"
}
