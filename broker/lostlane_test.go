package broker

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/catalog/datadir"
	"felix/broker/unstable"
	"felix/client"
	"felix/netio/sockets"
	"felix/wal"
	"felix/wal/record"
)

// A lane is lost repeatedly. Each time, the start fails until the loss is accepted by name, no
// offset is reused, and returning clients learn which records were lost.
func TestLostLane(t *testing.T) {
	t.Parallel()
	const shards, each = 2, 5
	ctx := longContext(t)
	config := Config{DataDir: t.TempDir(), Cores: 2, Log: LogConfig{SegmentBytes: 1 << 20}}
	lane := filepath.Join(config.DataDir, "lanes", "lane-0")
	journal := filepath.Join(config.DataDir, "meta", "catalog.journal")

	// rejected expects the start to fail, and returns the loss name in the error message, if any.
	rejected := func(accept, want string) string {
		t.Helper()
		config := config
		config.Log.AcceptLostLane = accept
		b, err := startInTestMode(ctx, config)
		if err == nil {
			b.Close()
			t.Fatalf("started with %q, want %q", accept, want)
		}
		if !strings.Contains(err.Error(), want) {
			t.Errorf("with %q: %q lacks %q", accept, err, want)
		}
		return strings.TrimPrefix(regexp.MustCompile(`--accept-lost-lane [0-9a-f:]+`).FindString(err.Error()), "--accept-lost-lane ")
	}
	start := func(accept string) *Broker {
		t.Helper()
		config := config
		config.Log.AcceptLostLane = accept
		return mustStart(t, config)
	}
	// next holds the offset that the next publish to each shard must get.
	next := map[uint32]client.Offset{}
	publish := func(b *Broker) {
		t.Helper()
		// an older client may not have noticed yet that its connection is closed
		c := mustDial(t, b)
		for shard := range uint32(shards) {
			ack, err := c.Publish(ctx, "orders", fmt.Append(nil, next[shard]), client.ToShard(shard))
			if err != nil || ack.Offset != next[shard] {
				t.Fatalf("shard %d: %+v, %v, want offset %d", shard, ack, err, next[shard])
			}
			next[shard]++
		}
	}
	restart := func(b *Broker) {
		t.Helper()
		if err := b.Close(); err != nil {
			t.Fatal(err)
		}
	}
	remove := func(path string) {
		t.Helper()
		if err := os.RemoveAll(path); err != nil {
			t.Fatal(err)
		}
	}

	config.Advertise = sockets.RandomLoopbackHost()
	config.Listen = config.Advertise + ":0"
	b := start("")
	config.Listen = b.Addr().String() // so that clients can reconnect
	if err := b.CreateStream(ctx, StreamConfig{Name: "orders", Shards: shards, Durable: true}); err != nil {
		t.Fatal(err)
	}
	c := mustDial(t, b)
	orders, err := b.catalog.Streams.Get(DefaultName, DefaultName, "orders")
	if err != nil {
		t.Fatal(err)
	}
	keys := map[uint32]string{} // one for each shard
	for i := 0; len(keys) < shards; i++ {
		key := fmt.Sprint(i)
		keys[orders.ShardFor([]byte(key), true).Index()] = key
	}
	for range each - 1 {
		publish(b)
	}
	for shard := range uint32(shards) {
		if _, err := c.Publish(ctx, "orders", []byte("x"), client.Key(keys[shard])); err != nil {
			t.Fatal(err)
		}
		next[shard]++
	}
	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	if err != nil {
		t.Fatal(err)
	}
	defer sub.Close()
	for range shards * each {
		if _, err := sub.Next(ctx); err != nil {
			t.Fatal(err)
		}
	}
	restart(b)
	log, err := wal.Inspect(nil, lane)
	if err != nil || len(log.Shards) != 1 {
		t.Fatalf("%+v, %v", log, err)
	}
	_, gone, _ := unstable.LogShard(log.Shards[0].Shard)

	complete := rejected("0:0", "no such lane")
	remove(lane)
	first := rejected("", "lane 0 is missing")
	if complete != "" || !strings.HasPrefix(first, "0:") {
		t.Fatalf("the refusals say %q and %q", complete, first)
	}
	before, err := os.ReadFile(journal)
	if err != nil {
		t.Fatal(err)
	}
	end := filepath.Join(config.DataDir, "meta", "catalog.end")
	endBefore, err := os.ReadFile(end)
	if err != nil {
		t.Fatal(err)
	}

	b = start(first)
	if warnings := strings.Join(faultTexts(b), "\n"); !strings.Contains(warnings,
		fmt.Sprintf("lane 0 was lost, with all earlier records of shard %d of stream default/default/orders", gone)) {
		t.Errorf("/ready warns of %q", warnings)
	}
	// Simulate a crash before the catalog recorded the loss. The start can be repeated.
	restart(b)
	if err := os.WriteFile(journal, before, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(end, endBefore, 0o600); err != nil {
		t.Fatal(err)
	}
	if again := rejected("", "contains log"); again != first {
		t.Errorf("the loss %s is now called %s", first, again)
	}
	b = start(first)

	page, err := c.ReadPage(ctx, "orders", 1-gone, 0, client.ReadOptions{})
	if err != nil || len(page.Records) != each {
		t.Errorf("the other lane has %d records, %v", len(page.Records), err)
	}
	var cursor *client.CursorError
	if _, err := c.ReadPage(ctx, "orders", gone, 2, client.ReadOptions{}); !errors.As(err, &cursor) || !cursor.LostLog() ||
		!strings.Contains(err.Error(), "lost the shard's log") {
		t.Errorf("a read of what is lost: %v", err)
	}
	lastOld := next[gone]
	next[gone] = record.OffsetsPerGeneration
	publish(b)
	for records := 0; records < shards; {
		m, err := sub.Next(ctx)
		var gap *client.GapError
		switch {
		case errors.As(err, &gap):
			if !gap.LostLog() || gap.Shard != gone || gap.From != lastOld || gap.To != record.OffsetsPerGeneration {
				t.Errorf("%+v", gap)
			}
			lastOld = 0
		case err != nil:
			t.Fatal(err)
		default:
			if m.Shard == gone && lastOld != 0 {
				t.Errorf("offset %d comes without a word", m.Offset)
			}
			records++
		}
	}

	// The producer's sequence numbers were lost with the records, so the client starts a new
	// sequence.
	if ack, err := c.Publish(ctx, "orders", []byte("x"), client.Key(keys[gone])); err != nil || ack.Offset != next[gone] {
		t.Errorf("the client that published before: %+v, %v, want offset %d", ack, err, next[gone])
	}
	next[gone]++

	// A setting that is left in place is harmless, and does not accept a later loss.
	restart(b)
	b = start(first)
	publish(b)
	restart(b)
	b = start("")
	if warnings := faultTexts(b); len(warnings) > 0 {
		t.Errorf("/ready warns of %q", warnings)
	}
	if lost := b.reporter.stats().Lanes[0].TimesLost; lost != 1 {
		t.Errorf("lane 0 was lost %d times", lost)
	}
	publish(b)
	restart(b)
	segments, err := filepath.Glob(filepath.Join(lane, "*.seg"))
	if err != nil || len(segments) != 2 {
		t.Fatalf("%v, %v", segments, err)
	}
	remove(segments[0]) // the other segment is preallocated and empty
	second := rejected(first, "contains no data of log")
	rejected(second, "is not empty")
	remove(segments[1])
	restart(start(second))
	next[gone] = 2 * record.OffsetsPerGeneration

	// A rebuilt catalog still knows how often a lane was lost.
	remove(journal)
	if _, err := unstable.RebuildCatalog(config.DataDir, false, time.Now); err != nil {
		t.Fatal(err)
	}
	b = start("")
	publish(b)
	restart(b)
	remove(filepath.Dir(lane)) // both
	third := rejected("", "lane 1 is missing")
	rejected(third, "lane 1 is missing")
	fourth := rejected(third, "lane 1 is missing")
	b = start(third + ", " + fourth)
	next[gone], next[1-gone] = 3*record.OffsetsPerGeneration, 3*record.OffsetsPerGeneration
	publish(b)
	restart(b)
	log, err = wal.Inspect(nil, lane)
	if err != nil {
		t.Fatal(err)
	}
	rejected(datadir.LostLaneID(0, log.LogID), "lane 0 is not lost")
}
