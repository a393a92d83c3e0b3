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

// The demo's size. Records go one at a time first, each with an answer before the next, and then all at once. Every publisher has keys of
// its own, so that the order of a key is that of one publisher.
const (
	demoStream      = "demo"
	demoShards      = 48
	demoLone        = 1000 // one at a time, before the others
	demoRecords     = 500_000
	demoPublishers  = 64
	demoInFlight    = 64 // publishes of one publisher that are not answered
	demoKeys        = 16 // of one publisher
	demoPayload     = 256
	demoPatience    = 30 * time.Second // without a record; then the run has failed
	demoEnd         = "end"            // payload of the last record of each shard
	maxDemoRecords  = 10_000_000
	demoHeadBytes   = 4 + 8 + 8 + 4 // record number, place in its key's order, time sent, checksum of the rest
	latencyMost     = int64(10 * time.Minute)
	latencyAccuracy = 3 // digits
)

func (a *app) demoCommand() *cobra.Command {
	records, memory := 0, false
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Start a broker in this process, send records through it and check every one",
		Long: "Demo starts a broker with its defaults on a free port and sends records through real sockets: first one at a time, which\n" +
			"shows how long an ack takes, then as fast as 64 publishers can, which shows the rate. It checks that every acknowledged\n" +
			"record arrived exactly once and in the order of its key. Then a worker of a queue is killed in the middle of its jobs, and others\n" +
			"must finish the rest, and no finished one again. Demo ends with 1 when something is not as it should be.\n\n" +
			"The stream is on disk, in a temporary directory that is removed at the end, and an ack means that the record is there;\n" +
			"--memory takes one in memory.",
		Args:        withArgs(0, 0, "no arguments"),
		Annotations: map[string]string{outputs: "table json yaml"},
		RunE: func(cmd *cobra.Command, _ []string) error {
			if records < demoPublishers || records > maxDemoRecords {
				return usage(cmd, fmt.Sprintf("records is %d; give a number from %d to %d", records, demoPublishers, maxDemoRecords))
			}
			return a.demo(cmd.Context(), records/demoPublishers, memory)
		},
	}
	cmd.Flags().IntVar(&records, "records", demoRecords, "records to publish under load")
	cmd.Flags().BoolVar(&memory, "memory", false, "keep the stream in memory")
	cmd.AddCommand(a.demoClusterCommand())
	return cmd
}

// demoResult is the outcome. The order of the fields is that of --output json.
type demoResult struct {
	PayloadBytes int     `json:"payload_bytes"`
	Shards       int     `json:"shards"`
	Storage      string  `json:"storage"`         // disk or memory
	Fsync        string  `json:"fsync,omitempty"` // on disk: what an ack waited for
	Cores        int     `json:"cores"`
	Lone         int     `json:"lone_records"`           // one at a time
	Ack          spread  `json:"lone_ack_micros"`        // of these
	EndToEnd     spread  `json:"lone_end_to_end_micros"` // of these, until the subscriber has them
	Records      int     `json:"records"`                // under load
	Publishers   int     `json:"publishers"`
	InFlight     int     `json:"in_flight"`
	Seconds      float64 `json:"seconds"` // from the first publish under load to the last record at the subscriber
	PerSecond    float64 `json:"records_per_second"`
	Acknowledged int     `json:"acknowledged"` // this and what follows: of both
	Refused      int     `json:"refused"`
	Delivered    int     `json:"delivered"`
	Lost         int     `json:"lost"`
	Duplicated   int     `json:"duplicated"`
	OutOfOrder   int     `json:"out_of_order"`
	Damaged      int     `json:"damaged"` // another payload, shard or offset than published

	Queue *queueResult `json:"queue"`
}

// wrong is the number of records that are not as they should be.
func (r *demoResult) wrong() int {
	n := r.Refused + r.Lost + r.Duplicated + r.OutOfOrder + r.Damaged
	if r.Queue != nil {
		n += r.Queue.Lost + r.Queue.CameAgain
	}
	return n
}

// spread is a distribution in microseconds.
type spread struct {
	P50 float64 `json:"p50"`
	P99 float64 `json:"p99"`
	Max float64 `json:"max"`
}

func newSpread(h *hdrhistogram.Histogram) spread {
	micros := func(nanos int64) float64 { return float64(nanos/100) / 10 }
	return spread{micros(h.ValueAtPercentile(50)), micros(h.ValueAtPercentile(99)), micros(h.Max())}
}

func (s spread) String() string {
	text := func(micros float64) string { return durationText(time.Duration(micros * float64(time.Microsecond))) }
	return fmt.Sprintf("p50 %s, p99 %s, max %s", text(s.P50), text(s.P99), text(s.Max))
}

// demo runs the demo with so many records from each publisher.
func (a *app) demo(ctx context.Context, perPublisher int, memory bool) error {
	server, err := broker.Start(ctx, broker.Config{})
	if err != nil {
		return &problem{exitFailure, "the broker of the demo did not start", strings.ReplaceAll(err.Error(), "\n", "; "), "the same command once that is mended"}
	}
	defer server.Close()
	config := broker.StreamConfig{Name: demoStream, Shards: demoShards, Durable: true, FsyncMode: broker.OnCommit, HasFsyncMode: true}
	if memory {
		config = broker.StreamConfig{Name: demoStream, Shards: demoShards, OnSlow: broker.Block}
	}
	if err := server.CreateStream(ctx, config); err != nil {
		return &problem{exitFailure, "the stream of the demo was not created", err.Error(), "the same command again"}
	}
	run := newDemoRun(server, perPublisher)
	result, err := run.do(ctx)
	if err != nil {
		return err
	}
	if result.Queue, err = run.workOff(ctx); err != nil {
		return err
	}
	result.Cores, _ = server.Cores()
	result.Storage = "memory"
	if !memory {
		result.Storage, result.Fsync = "disk", config.FsyncMode.String()
	}
	if a.asData() {
		err = a.printData(result)
	} else {
		err = a.printDemo(result)
	}
	if err != nil {
		return err
	}
	if n := result.wrong(); n > 0 {
		return &problem{
			exitFailure, fmt.Sprintf("%s wrong", count(n, "record")),
			fmt.Sprintf("%d refused, %d lost, %d duplicated, %d out of order, %d damaged; of the queue %d lost, %d finished and handed out again",
				result.Refused, result.Lost, result.Duplicated, result.OutOfOrder, result.Damaged, result.Queue.Lost, result.Queue.CameAgain),
			again,
		}
	}
	return nil
}

// demoRun is one run: what was published and acknowledged, what came back.
type demoRun struct {
	broker       *broker.Broker
	perPublisher int
	started      time.Time // what the times in payloads count from
	loaded       time.Time // the first publish under load
	ended        time.Time // the last record at the subscriber

	// By record number: the lone ones, then the part of each publisher, which its answers write. The subscriber's are compared when all
	// have ended.
	acked []demoAck
	seen  []bool // by the subscriber
	heard []demoAck
	next  []uint64 // by key: place of the next record in its order

	acks, endToEnd *hdrhistogram.Histogram
	result         demoResult
}

// demoAck is where a record is.
type demoAck struct {
	known  bool
	shard  uint32
	offset uint64
}

func newDemoRun(broker *broker.Broker, perPublisher int) *demoRun {
	n := demoLone + perPublisher*demoPublishers
	return &demoRun{
		broker: broker, perPublisher: perPublisher,
		acked: make([]demoAck, n), seen: make([]bool, n), heard: make([]demoAck, n), next: make([]uint64, (1+demoPublishers)*demoKeys),
		acks: newHistogram(), endToEnd: newHistogram(),
		result: demoResult{
			PayloadBytes: demoPayload, Shards: demoShards, Lone: demoLone,
			Records: n - demoLone, Publishers: demoPublishers, InFlight: demoInFlight,
		},
	}
}

func newHistogram() *hdrhistogram.Histogram { return hdrhistogram.New(1, latencyMost, latencyAccuracy) }

// place returns the key of a record and its place in the order of that key.
func (d *demoRun) place(number int) (key int, place uint64) {
	group, n := 0, number
	if number >= demoLone {
		group, n = 1+(number-demoLone)/d.perPublisher, (number-demoLone)%d.perPublisher
	}
	return group*demoKeys + n%demoKeys, uint64(n / demoKeys)
}

// dial makes a client of the demo's broker.
func (d *demoRun) dial(ctx context.Context) (*client.Client, error) {
	return client.Dial(ctx, d.broker.Addr().String(), client.WithCAFile(d.broker.CAFile()))
}

// do subscribes, publishes and compares.
func (d *demoRun) do(ctx context.Context) (*demoResult, error) {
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
		cancel() // publishers of a stream that is not read would wait for room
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

// publish sends the lone records, then those of all publishers at once, and behind the last record of each shard one that says so: what has
// not come before it was lost.
func (d *demoRun) publish(ctx context.Context, c *client.Client) error {
	keys := make([]string, len(d.next))
	for i := range keys {
		keys[i] = fmt.Sprintf("key-%d", i)
	}
	payload := make([]byte, demoPayload)
	for number := range demoLone {
		at := time.Now()
		key := d.fill(payload, number, at)
		ack, err := c.Publish(ctx, demoStream, payload, client.Key(keys[key]))
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err == nil { // a refused one has no ack, and compare counts it
			d.acks.RecordValue(int64(time.Since(at)))
			d.acked[number] = demoAck{true, ack.Shard, uint64(ack.Offset)}
		}
	}
	d.loaded = time.Now()
	var publishers sync.WaitGroup
	var failures [demoPublishers]error
	for i := range demoPublishers {
		publishers.Go(func() { failures[i] = d.load(ctx, c, i, keys) })
	}
	publishers.Wait()
	if err := errors.Join(failures[:]...); err != nil {
		return err
	}
	for shard := range uint32(demoShards) {
		if _, err := c.Publish(ctx, demoStream, []byte(demoEnd), client.ToShard(shard)); err != nil {
			return err
		}
	}
	return nil
}

// load sends the records of publisher i and waits for every answer.
func (d *demoRun) load(ctx context.Context, c *client.Client, i int, keys []string) error {
	p, err := c.Publisher(demoStream)
	if err != nil {
		return err
	}
	open := make(chan struct{}, demoInFlight)
	payload := make([]byte, demoPayload)
	for n := range d.perPublisher {
		select {
		case open <- struct{}{}:
		case <-ctx.Done():
			return ctx.Err()
		}
		number := demoLone + i*d.perPublisher + n
		key := d.fill(payload, number, time.Now())
		p.PublishAsync(ctx, payload, func(ack client.Ack, err error) {
			if err == nil {
				d.acked[number] = demoAck{true, ack.Shard, uint64(ack.Offset)}
			}
			<-open
		}, client.Key(keys[key]))
	}
	return p.Close(ctx)
}

// fill writes the payload of a record and returns its key.
func (d *demoRun) fill(payload []byte, number int, at time.Time) (key int) {
	key, place := d.place(number)
	fillDemoPayload(payload, number, place, at.Sub(d.started))
	return key
}

// fillDemoPayload writes a record: its number, its place in the order of its key, when it was sent, and a checksum that covers
// these and what follows.
func fillDemoPayload(payload []byte, number int, place uint64, at time.Duration) {
	binary.BigEndian.PutUint32(payload[4:], uint32(number))
	binary.BigEndian.PutUint64(payload[8:], place)
	binary.BigEndian.PutUint64(payload[16:], uint64(at))
	for i := demoHeadBytes; i < len(payload); i++ {
		payload[i] = byte(number + i)
	}
	binary.BigEndian.PutUint32(payload, crc32.ChecksumIEEE(payload[4:]))
}

// readDemoPayload reads a record that fillDemoPayload wrote.
func readDemoPayload(payload []byte) (number int, place uint64, at time.Duration, ok bool) {
	if len(payload) != demoPayload || crc32.ChecksumIEEE(payload[4:]) != binary.BigEndian.Uint32(payload) {
		return 0, 0, 0, false
	}
	return int(binary.BigEndian.Uint32(payload[4:])), binary.BigEndian.Uint64(payload[8:]), time.Duration(binary.BigEndian.Uint64(payload[16:])), true
}

// receive takes records until every shard has ended. It fails when none has come for demoPatience.
func (d *demoRun) receive(ctx context.Context, sub *client.Subscription) error {
	reading, stop := context.WithCancel(ctx)
	defer stop()
	patience := time.AfterFunc(demoPatience, stop)
	defer patience.Stop()
	ended := 0
	for m, err := range sub.All(reading) {
		if errors.As(err, new(*client.GapError)) {
			continue // compare finds what is missing
		}
		if reading.Err() != nil {
			break
		}
		if err != nil {
			return err
		}
		patience.Reset(demoPatience)
		if string(m.Data) != demoEnd {
			d.take(m.Shard, uint64(m.Offset), m.Data)
			d.ended = time.Now()
			continue
		}
		if ended++; ended == demoShards {
			return nil
		}
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return &problem{
		exitUnavailable, "the demo did not end",
		fmt.Sprintf("%d of %d records arrived, and then none for %v", d.result.Delivered, len(d.seen), demoPatience),
		again,
	}
}

// take checks one record that came.
func (d *demoRun) take(shard uint32, offset uint64, payload []byte) {
	number, place, at, ok := readDemoPayload(payload)
	if !ok || number >= len(d.seen) {
		d.result.Damaged++
		return
	}
	if number < demoLone {
		d.endToEnd.RecordValue(int64(time.Since(d.started) - at))
	}
	if d.seen[number] {
		d.result.Duplicated++
		return
	}
	d.seen[number] = true
	d.heard[number] = demoAck{true, shard, offset}
	d.result.Delivered++
	key, _ := d.place(number)
	if place < d.next[key] {
		d.result.OutOfOrder++
		return
	}
	d.next[key] = place + 1
}

// compare holds what came against what was acknowledged.
func (d *demoRun) compare() {
	r := &d.result
	for number, ack := range d.acked {
		switch {
		case !ack.known:
			r.Refused++
		case !d.seen[number]:
			r.Acknowledged++
			r.Lost++
		default:
			r.Acknowledged++
			if d.heard[number] != ack {
				r.Damaged++
			}
		}
	}
	r.Seconds = d.ended.Sub(d.loaded).Seconds()
	r.PerSecond = math.Floor(float64(r.Records) / r.Seconds)
	r.Ack, r.EndToEnd = newSpread(d.acks), newSpread(d.endToEnd)
}

// printDemo prints the table and how to go on.
func (a *app) printDemo(r *demoResult) error {
	stored := "A stream in memory"
	if r.Storage == "disk" {
		stored = "A durable stream (" + r.Fsync + ": an ack means on disk)"
	}
	fmt.Fprintf(a.stdout, "%s, %s, %s, TLS\n", stored, count(r.Shards, "shard"), count(r.Cores, "core"))
	size, all := bytesText(int64(r.PayloadBytes)), humanize.Comma(int64(r.Lone+r.Records))
	number := func(n int) string { return humanize.Comma(int64(n)) }
	for _, part := range []struct {
		title string
		rows  [][]string
	}{
		{fmt.Sprintf("One at a time: %s of %s", count(r.Lone, "record"), size), [][]string{
			{"  ack", r.Ack.String()},
			{"  end to end", r.EndToEnd.String()},
		}},
		{fmt.Sprintf("Under load: %s of %s from %d publishers with %d in flight each", count(r.Records, "record"), size, r.Publishers, r.InFlight), [][]string{
			{"  rate", fmt.Sprintf("%s records/s, %s/s", number(int(r.PerSecond)), bytesText(int64(r.PerSecond)*int64(r.PayloadBytes)))},
		}},
		{fmt.Sprintf("Checked: all %s records", all), [][]string{
			{"  acknowledged", number(r.Acknowledged)},
			{"  delivered", number(r.Delivered)},
			{"  lost", number(r.Lost)},
			{"  duplicated", number(r.Duplicated)},
			{"  out of order", number(r.OutOfOrder)},
		}},
		{fmt.Sprintf("A work queue: %s, one worker killed on its job number %d", count(r.Queue.Jobs, "job"), r.Queue.ByKilled+1), r.Queue.rows()},
	} {
		fmt.Fprintf(a.stdout, "\n%s\n", part.title)
		if err := printTable(a.stdout, nil, part.rows); err != nil {
			return err
		}
	}
	felixd, tool := commandNames()
	_, err := fmt.Fprintf(a.stdout, "\nGo on, each in a terminal of its own:\n\n  %s\n  %s sub orders --from earliest\n  %s pub orders hello\n", felixd, tool, tool)
	return err
}

// commandNames is how this command and felixd are called from here: "go run" leaves its binary in a temporary directory, which is
// no way to call it again.
func commandNames() (felixd, felix string) {
	executable, err := os.Executable()
	if err == nil && strings.Contains(executable, string(filepath.Separator)+"go-build") {
		return "go run ./cmd/felixd", "go run ./cmd/felix"
	}
	return "felixd", "felix"
}
