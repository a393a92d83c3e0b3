package flx

import (
	"slices"
	"strings"
	"testing"
	"time"

	"felix/fanout"
	"felix/netio/wire"
	"felix/wal/record"
)

// largestDurableRecordBytes is the limit in docs/reference/limits.md.
const largestDurableRecordBytes = 12<<20 - 64<<10

// wantLargeFrame skips small frames, and checks that the next frame can hold a payload of the given size and is within
// the limit of published clients.
func wantLargeFrame(t *testing.T, path string, r deadlineReader, payloadBytes int) {
	t.Helper()
	for {
		_, body, err := readFrame(r)
		if err != nil || len(body) > wire.MaxFrameBytes {
			t.Fatalf("%s: a frame of %d bytes, error %v", path, len(body), err)
		}
		if len(body) >= payloadBytes {
			return
		}
	}
}

// startWithLongPublisher starts a server whose clients have a long principal, which enlarges the frames of readers.
func startWithLongPublisher(t *testing.T) *fixture {
	name := strings.Repeat("p", 100)
	f := startServer(t, fixtureOptions{log: true, change: func(c *testConfig) { c.Sessions = tokenSessions(name) }})
	f.token = issueToken(t, name, time.Now(), time.Hour)
	return f
}

// subscribeWithDetails subscribes to the stream named updates with the largest layout of event frames.
func (p *peer) subscribeWithDetails() deadlineReader {
	auth := authMessage()
	auth.ClientFlags |= wire.FlagEventPublisher | wire.FlagEventTimestamps
	k := p.open()
	k.send(auth)
	k.readMessage()
	k.send(subscribeTo("updates", 0, record.Start{Kind: record.StartEarliest}))
	k.readMessage()
	return p.acceptEvents().s
}

func TestEveryWriteRejectsAnUnreadableRecord(t *testing.T) {
	_, p := startGroups(t, fixtureOptions{})
	payload := strings.Repeat("x", largestDurableRecordBytes+1)
	k := p.openAuthenticated()
	for name, publish := range map[string]*wire.Publish{
		"in a batch":       batch(1, "updates", "", "small", payload),
		"with a batch key": batch(2, "updates", "key", payload[3:]),
	} {
		k.publish(publish)
		if !k.readAck().Failed {
			t.Errorf("the record was accepted %s", name)
		}
	}
	scope, records := scopeOf("updates"), record.Append(nil, []byte(payload))
	for _, m := range []wire.Message{
		&wire.PublishIf{Scope: scope, Records: records, Count: 1, RequestID: 3},
		&wire.Commit{Scope: scope, EntityKey: []byte("key"), Event: []byte(payload[3:]), RequestID: 4},
	} {
		if response := wire.AppendMessage(nil, p.request(m)); !strings.Contains(string(response), "smaller records") {
			t.Errorf("%s: %q", m.MessageType(), response)
		}
	}
}

func TestLargestDurableRecordIsReadableOnEveryPath(t *testing.T) {
	f := startWithLongPublisher(t)
	f.createDurable("updates", 1)
	p := f.connect()
	k := p.openAuthenticated()
	k.publish(batch(1, "updates", "", strings.Repeat("x", largestDurableRecordBytes)))
	if a := k.readAck(); a.Failed {
		t.Fatalf("%+v", a)
	}
	wantLargeFrame(t, "subscribe", p.subscribeWithDetails(), largestDurableRecordBytes)
	read := func(m wire.Message) {
		k := p.openWithFeatures(wire.FeatureGroupPublisher | wire.FeatureRecordTimestamps | wire.FeatureGroupSettings)
		k.send(m)
		wantLargeFrame(t, m.MessageType(), k.s, largestDurableRecordBytes)
	}
	read(&wire.StreamRead{Scope: scopeOf("updates")})
	read(&wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1})
	p.request(&wire.GroupSettle{Type: wire.TypeGroupDeadLetter, GroupScope: groupScope()})
	read(&wire.GroupDeadRead{GroupScope: groupScope()})
	p.request(&wire.GroupSettle{Type: wire.TypeGroupRedrive, GroupScope: groupScope()})
	k = p.openWithFeatures(wire.FeaturePushConsumers)
	k.send(consumeRequest(nil))
	k.writeRaw(wire.AppendSettles(nil, 0, nil))
	wantLargeFrame(t, "consume", k.s, largestDurableRecordBytes)
}

func TestEventFramesOfTheLargestBatchFitTheLimit(t *testing.T) {
	f := startWithLongPublisher(t)
	f.createStream("updates", 1, fanout.Block)
	p := f.connect()
	k := p.openAuthenticated()
	payload := strings.Repeat("x", wire.MaxFrameBytes-64)
	k.publish(batch(1, "updates", "", payload))
	if !k.readAck().Failed {
		t.Error("a record was accepted that does not fit an event frame with its publisher")
	}
	// The timestamps of the empty records exceed the space that is left in the frame.
	payload = payload[5000:]
	k.publish(batch(2, "updates", "", slices.Concat(make([]string, 1000), []string{payload})...))
	if a := k.readAck(); a.Failed {
		t.Fatalf("%+v", a)
	}
	wantLargeFrame(t, "subscribe", p.subscribeWithDetails(), len(payload))
}
