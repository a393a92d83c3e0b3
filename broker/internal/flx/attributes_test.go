package flx

import (
	"bytes"
	"fmt"
	"testing"

	"felix/fanout"
	"felix/netio/wire"
	"felix/wal/record"
)

// A client without support for attributes receives the same bytes whether or not the records have
// attributes. This holds for live events, catch-up, pages and polls.
func TestAttributesAreHiddenFromOlderClients(t *testing.T) {
	const exact = wire.FlagEventPublisher | wire.FlagEventTimestamps
	f := startServer(t, fixtureOptions{log: true, ring: fanout.Limits{RingBytes: 1}})
	p := f.connect()
	own := p.open()
	hello := authMessage()
	hello.ClientFeatures |= wire.FeatureBinaryPublishShard | wire.FeatureRecordAttributes
	own.send(hello)
	if m, ok := own.readMessage().(*wire.AuthOK); !ok || !m.ServerFeatures.Has(wire.FeatureRecordAttributes) {
		t.Fatalf("response to auth: %+v", m)
	}
	headers, err := record.AddHeader(nil, "trace", "7")
	if err == nil {
		headers, err = record.AddNullHeader(headers, "null")
	}
	if err != nil {
		t.Fatal(err)
	}
	subscribe := func(stream string, flags wire.Flags) *events {
		t.Helper()
		hello := authMessage()
		hello.ClientFlags |= flags
		k := p.open()
		k.send(hello)
		if m, ok := k.readMessage().(*wire.AuthOK); !ok || m.ServerFeatures.Has(wire.FeatureRecordAttributes) {
			t.Fatalf("response to auth: %+v", m)
		}
		k.send(subscribeTo(stream, 0, record.Start{Kind: record.StartEarliest}))
		if m, ok := k.readMessage().(*wire.Subscribed); !ok {
			t.Fatalf("%+v", m)
		}
		return p.acceptEvents()
	}
	for _, name := range []string{"memory", "durable"} {
		plain, attributed := name+"-plain", name+"-attributed"
		for _, stream := range []string{plain, attributed} {
			if name == "memory" {
				f.createStream(stream, 1, fanout.Block)
			} else {
				f.createDurable(stream, 1)
			}
		}
		type road struct {
			plain, attributed *events
		}
		roads := map[string]road{
			"live":            {subscribe(plain, 0), subscribe(attributed, 0)},
			"live with times": {subscribe(plain, exact), subscribe(attributed, exact)},
		}
		const batches = 9
		for i := range uint64(batches) {
			b := batch(2*i, plain, "", fmt.Sprint(i), "", "second")
			own.publish(b)
			if a := own.readAck(); a.Failed {
				t.Fatalf("%+v", a)
			}
			if b.RequestID, b.Stream = 2*i+1, []byte(attributed); i%3 > 0 {
				b.Flags |= wire.FlagPublishShard
				b.Shards, b.HasAttributes = 1, true
				records := b.Records
				b.Records = nil
				for payload := range record.All(records) {
					meta := record.Meta{TimestampMillis: 1234, HasTimestamp: i%2 == 0, IsNull: len(payload) == 0}
					b.Records = record.AppendWithMeta(b.Records, meta, "k", i%3 == 1, headers, payload)
				}
			}
			own.publish(b)
			if a := own.readAck(); a.Failed {
				t.Fatalf("%+v", a)
			}
		}
		if name == "durable" {
			responses := make(map[string]string)
			for _, stream := range []string{plain, attributed} {
				page, _ := p.request(&wire.StreamRead{Scope: scopeOf(stream)}).(*wire.StreamRecords)
				for i := range page.Records {
					page.Records[i].TimestampMicros = 0
				}
				claimed := p.request(&wire.GroupPoll{GroupScope: wire.GroupScope{Scope: scopeOf(stream), Group: "g"}, MaxRecords: 99})
				responses[stream] = messageJSON(page) + messageJSON(claimed)
			}
			if len(responses[plain]) < 3*batches*50 || responses[plain] != responses[attributed] {
				t.Errorf("a page and a poll of plain records:\n%s\nof those with attributes:\n%s", responses[plain], responses[attributed])
			}
			roads["log"] = road{subscribe(plain, 0), subscribe(attributed, 0)}
			roads["log with times"] = road{subscribe(plain, exact), subscribe(attributed, exact)}
		}
		for from, both := range roads {
			var all [2][]byte
			for i, e := range []*events{both.plain, both.attributed} {
				for n := 0; n < 3*batches; {
					ev := e.next()
					if int(ev.BaseOffset) != n || ev.Flags&^exact != wire.EventsHeadFlags {
						t.Fatalf("%s, %s: %d records from %d on, flags %s, where %d comes next", name, from, ev.Count, ev.BaseOffset, ev.Flags, n)
					}
					for records := ev.Records; len(records) > 0; n++ {
						if ev.Flags.Has(wire.FlagEventTimestamps) {
							records = records[8:]
						}
						payload, rest := record.Next(records)
						all[i], records = record.Append(all[i], payload), rest
					}
				}
			}
			if !bytes.Equal(all[0], all[1]) {
				t.Errorf("%s, %s:\n%q\n%q", name, from, all[0], all[1])
			}
		}
	}
}
