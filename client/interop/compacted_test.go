package interop

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/client"
)

const (
	tablePath = "/v1/tenants/" + tenant + "/namespaces/default/streams/table"
	tableEnd  = 20_000
)

// createSparseTable creates the compacted stream "table" and returns the offsets that still have records. The stream
// has gaps at both ends, a long gap, a dense range, many runs of one record, and some large records.
func (b *brokerProcess) createSparseTable(c *client.Client) (kept []uint64) {
	t := b.t
	b.createStream(streamConfig{Stream: "table", Shards: 1, Durable: true})
	var records, keys [][]byte
	for offset := range uint64(tableEnd - 1) {
		key, value := "deleted", fmt.Sprint(offset)
		if offset < 5000 && offset%2 == 1 || offset >= 15_000 && offset < 15_200 {
			key = value
			kept = append(kept, offset)
		}
		if offset%4000 == 1 {
			value += strings.Repeat(" ", 300_000)
		}
		keys = append(keys, []byte(key))
		records = append(records, []byte(value))
	}
	publishAsync(t, c, "table", records, keys)
	_, err := c.Publish(stepContext(t), "table", nil, client.Key("deleted"), client.NullValue())
	check(t, err)
	settings := command{"policy": "compact", "max_lag_ms": 1, "delete_retention_ms": 0}
	b.rest(http.MethodPatch, tablePath, command{"compaction": settings}, http.StatusOK)
	eventually(t, "the tombstone to be removed", func() bool {
		page, err := c.ReadPage(stepContext(t), "table", 0, tableEnd-1, client.ReadOptions{})
		check(t, err)
		return len(page.Records) == 0 && page.Next == tableEnd
	})
	return kept
}

func assertSameOffsets(t *testing.T, reader string, got, want []uint64) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Fatalf("%s: got %d offsets, want %d:\n%.300s", reader, len(got), len(want), fmt.Sprint(got))
	}
}

func TestPythonClientPassesCompactedOffsets(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		b := startBroker(t)
		c := b.dial()
		kept := b.createSparseTable(c)
		d := startDriver(t, apiStyle).connect(b, b.Listen)
		d.do("subscribe", command{"name": "table", "stream": "table", "start": "earliest"})
		events := d.next("table", len(kept))
		_, err := c.Publish(stepContext(t), "table", fmt.Append(nil, tableEnd), client.Key("new"))
		check(t, err)
		var offsets []uint64
		var next uint64
		for _, e := range append(events, d.next("table", 1)...) {
			if *e.Offset != next+e.Skipped || strings.TrimSpace(string(e.Payload)) != fmt.Sprint(*e.Offset) {
				t.Fatalf("%.10q at offset %d follows %d and skips %d", e.Payload, *e.Offset, next, e.Skipped)
			}
			offsets = append(offsets, *e.Offset)
			next = *e.Offset + 1
		}
		assertSameOffsets(t, "subscription", offsets, append(kept, tableEnd))
	})
}

// testRustClientPassesCompactedOffsets replaces the guide's first program after the point where it has connected.
func testRustClientPassesCompactedOffsets(t *testing.T) {
	b := startBroker(t)
	kept := b.createSparseTable(b.dial())
	g := readGuide(t)
	connect, _, _ := strings.Cut(g.files["src/main.rs"], "// Publish.")
	connect = strings.Replace(connect, `TENANT: &str = "default"`, `TENANT: &str = "`+tenant+`"`, 1)
	g.files["src/main.rs"] = connect + fmt.Sprintf(`
		let start = Some(StartPosition::Earliest);
		let mut events = client.subscribe_from(TENANT, NAMESPACE, "table", start).await?;
		let mut next = 0u64;
		for _ in 0..%d {
			let event = events.next_event().await?.context("the subscription ended")?;
			assert_eq!(event.offset, Some(next + event.skipped_before));
			next += event.skipped_before + 1;
		}
		assert_eq!(next, %d);
		Ok(())
	}`, len(kept), kept[len(kept)-1]+1)
	if printed, err := rustGuide.execute(g.writeProject(t, b, ""), rustGuide.quickstart); err != nil {
		t.Fatalf("%v\n%s", err, printed)
	}
}

func TestGoClientAndHTTPPassCompactedOffsets(t *testing.T) {
	requirePythonClient(t) // felixd is built only for the tests of the published clients
	t.Parallel()
	// The brokers of startThreeNodeCluster advertise UDP proxies, which a client cannot reach over TCP.
	b := startBroker(t, "--segment-bytes", "4 MiB")
	brokers := []*brokerProcess{b}
	for range 2 {
		var invitation struct{ Token string }
		check(t, json.Unmarshal(
			b.rest(http.MethodPost, "/v1/cluster/invitations", command{"auto": true}, http.StatusOK), &invitation))
		dir := t.TempDir()
		writeFiles(t, dir, map[string]string{"token": invitation.Token})
		brokers = append(brokers, startBroker(t, "--segment-bytes", "4 MiB", "--join", filepath.Join(dir, "token")))
	}
	brokers[2].awaitStable()
	c := b.dial()
	kept := b.createSparseTable(c)
	for _, b := range brokers { // two of them read from the leader
		b.checkScansOfSparseTable(kept)
	}

	readUntilEnd := func(name string, sub *client.Subscription, want []uint64) {
		var offsets []uint64
		for m, err := range sub.All(stepContext(t)) {
			check(t, err)
			offsets = append(offsets, uint64(m.Offset))
		}
		assertSameOffsets(t, name, offsets, want)
		if position := sub.Positions()[0]; position != tableEnd {
			t.Fatalf("%s: the position is %d", name, position)
		}
	}
	for name, option := range map[string]client.SubscribeOption{
		"details": client.WithDetails(), "short queue": client.QueueCapacity(1), "named": client.Named("done"),
	} {
		sub := subscribe(t, c, "table", client.FromEarliest(), client.UntilEnd(), option)
		readUntilEnd(name, sub, kept)
		check(t, sub.Close())
	}
	if position := subscribe(t, c, "table", client.Named("done")).Positions()[0]; position != tableEnd {
		t.Errorf("the stored position is %d", position)
	}
	following := subscribe(t, c, "table", client.FromOffset(tableEnd-5), client.UntilEnd())
	_, err := following.Next(stepContext(t))
	if gap, ok := errors.AsType[*client.GapError](err); !ok || gap.From != tableEnd-1 || gap.To != tableEnd {
		t.Fatalf("before the expired tombstone, Next returned %v", err)
	}
	readUntilEnd("inside the last gap", following, nil)

	pattern, err := c.SubscribePattern(stepContext(t), "tab*", client.FromEarliest())
	check(t, err)
	defer pattern.Close()
	for range kept {
		_, err := pattern.Next(stepContext(t))
		check(t, err)
	}
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	eventually(t, "the pattern's cursor to pass the last gap", func() bool {
		if _, err := pattern.Next(canceled); !errors.Is(err, context.Canceled) {
			t.Fatalf("Next returned %v", err)
		}
		return pattern.Cursor().Streams["table"].Offsets[0] == tableEnd
	})

	const trimmedTo = 10_000 // inside the long gap
	check(t, subscribe(t, c, "table", client.Named("late")).Close())
	b.rest(http.MethodPost, tablePath+"/trim", command{"before_offset": trimmedTo}, http.StatusOK)
	late := subscribe(t, c, "table", client.Named("late"), client.UntilEnd())
	_, err = late.Next(stepContext(t))
	if gap, ok := errors.AsType[*client.GapError](err); !ok || gap.From != 0 || gap.To != trimmedTo {
		t.Fatalf("after a trim, Next returned %v", err)
	}
	first, _ := slices.BinarySearch(kept, trimmedTo)
	readUntilEnd("after a trim", late, kept[first:])

	_, err = c.Publish(stepContext(t), "table", nil, client.Key("new"))
	check(t, err)
	if m, err := following.Next(stepContext(t)); err != nil || m.Offset != tableEnd {
		t.Errorf("after the end, Next returned offset %d and %v", m.Offset, err)
	}
}

func (b *brokerProcess) checkScansOfSparseTable(kept []uint64) {
	t := b.t
	get := func(query string) (page api.RecordPage) {
		check(t, json.Unmarshal(b.rest(http.MethodGet, tablePath+"/records?limit=199"+query, nil,
			http.StatusOK), &page))
		return page
	}
	newestFirst := slices.Clone(kept)
	slices.Reverse(newestFirst)
	for query, want := range map[string][]uint64{
		"": newestFirst, "&offset=0": kept, "&offset=19000": nil, "&key=7": {7}, "&offset=0&find=deleted": nil,
	} {
		var offsets []uint64
		for page := get(query); ; page = get(query + "&cursor=" + page.NextCursor) {
			for _, r := range page.Items {
				offsets = append(offsets, r.Offset)
			}
			if page.TrimmedRecords > 0 || max(page.RemainingRecords, page.ScannedRecords) > uint64(len(kept)) {
				t.Fatalf("%q: %d trimmed, %d scanned, %d remaining",
					query, page.TrimmedRecords, page.ScannedRecords, page.RemainingRecords)
			}
			if page.NextCursor == "" {
				break
			}
		}
		assertSameOffsets(t, "scan "+query, offsets, want)
	}
	b.rest(http.MethodGet, tablePath+"/records/0/2/payload", nil, http.StatusNotFound)
	b.rest(http.MethodGet, tablePath+"/records/0/3/payload", nil, http.StatusOK)
}
