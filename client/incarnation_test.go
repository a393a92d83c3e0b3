package client_test

import (
	"bytes"
	"errors"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/broker/unstable"
	"felix/client"
	"felix/client/clienttest"
	"felix/netio/memnet"
)

// A testDeployment is a standalone broker that keeps its address and certificate across restarts. It has a
// stream named orders and a cache named locks.
type testDeployment struct {
	t      *testing.T
	config broker.Config
	broker *broker.Broker
	stream broker.StreamConfig
	cache  broker.StreamConfig
	backup string // directory of a backup made when the stream and the cache were empty
}

func newTestDeployment(t *testing.T, durable bool) *testDeployment {
	s := &testDeployment{t: t, backup: t.TempDir()}
	s.config = restartableConfig(t)
	s.config.Cores = 1
	s.config.Log.SegmentBytes = 1 << 20
	s.stream = broker.StreamConfig{
		Tenant: broker.DefaultName, Namespace: broker.DefaultName, Name: "orders", InMemory: !durable,
	}
	s.cache = s.stream
	s.cache.Name = "locks"
	s.cache.Kind = broker.KindCache
	s.start(s.config.Listen)
	t.Cleanup(func() { check(t, s.broker.Close()) })
	s.create()
	var backup bytes.Buffer
	check(t, s.broker.Backup(within(t), &backup))
	_, err := broker.SaveBackup(s.backup, &backup)
	check(t, err)
	return s
}

func (s *testDeployment) start(listen string) {
	config := s.config
	config.Listen = listen
	b, err := brokertest.Start(within(s.t), config)
	check(s.t, err)
	s.broker = b
}

func (s *testDeployment) create() {
	check(s.t, s.broker.CreateStream(within(s.t), s.stream))
	check(s.t, s.broker.CreateStream(within(s.t), s.cache))
}

func (s *testDeployment) dial() *client.Client {
	c, err := client.Dial(within(s.t), s.broker.Addr().String(), client.WithCAFile(s.broker.CAFile()),
		client.WithTuning(client.Tuning{Backoff: 10 * time.Millisecond}))
	check(s.t, err)
	s.t.Cleanup(func() { c.Close() })
	return c
}

// fill publishes n records and puts one value, and returns the offset of the first record.
func (s *testDeployment) fill(c *client.Client, prefix string, n int) (first client.Offset) {
	for i := range n {
		ack, err := c.Publish(within(s.t), "orders", fmt.Appendf(nil, "%s%d", prefix, i))
		check(s.t, err)
		first = ack.Offset - client.Offset(i)
	}
	check(s.t, c.Cache("locks").Put(within(s.t), "lock", []byte(prefix), 0))
	return first
}

// A reset is a way in which a stream and a cache get a new incarnation.
type reset struct {
	name     string
	inMemory bool
	offline  func(s *testDeployment) // runs while the broker is stopped
	online   func(s *testDeployment) // runs while clients cannot reach the broker
	// reusesOffsets is set where the broker cannot know which offsets were assigned before.
	reusesOffsets bool
}

// replaceDataDir switches to a new data directory that prepare fills, and keeps the certificate.
func (s *testDeployment) replaceDataDir(prepare func(dir string)) {
	dir := s.t.TempDir()
	prepare(dir)
	old := filepath.Join(s.config.DataDir, "tls")
	check(s.t, os.CopyFS(filepath.Join(dir, "tls"), os.DirFS(old)))
	check(s.t, os.Chmod(filepath.Join(dir, "tls", "key.pem"), 0o600))
	s.config.DataDir = dir
}

func deleteBoth(s *testDeployment) {
	const name = broker.DefaultName
	check(s.t, unstable.Catalog(s.broker).Streams.Delete(within(s.t), name, name, "orders"))
	check(s.t, unstable.Catalog(s.broker).Caches.Delete(within(s.t), name, name, "locks"))
}

var resets = []reset{
	{name: "recreate", online: deleteBoth},
	{name: "recreate in memory", inMemory: true, online: deleteBoth},
	{name: "recreate after a restart", online: func(s *testDeployment) {
		deleteBoth(s)
		check(s.t, s.broker.Close())
		s.start("")
	}},
	{name: "delete namespace", online: func(s *testDeployment) {
		check(s.t, unstable.Catalog(s.broker).DeleteNamespace(within(s.t), broker.DefaultName, broker.DefaultName))
	}},
	{name: "delete tenant", online: func(s *testDeployment) {
		check(s.t, unstable.Catalog(s.broker).DeleteTenant(within(s.t), broker.DefaultName))
	}},
	{name: "restart in memory", inMemory: true},
	{name: "restore", offline: func(s *testDeployment) {
		s.replaceDataDir(func(dir string) {
			_, err := broker.Restore(within(s.t), s.backup, dir)
			check(s.t, err)
		})
	}},
	{name: "wipe", reusesOffsets: true, offline: func(s *testDeployment) { s.replaceDataDir(func(string) {}) }},
}

// apply carries out r and stores n new records while connected clients cannot reach the broker. It
// returns the offset of the first new record. In-memory data is written again after the last start.
func (s *testDeployment) apply(r reset, n int) (first client.Offset) {
	check(s.t, s.broker.Close())
	if r.offline != nil {
		r.offline(s)
	}
	s.start("")
	if r.online != nil {
		r.online(s)
	}
	s.create()
	first = s.fill(s.dial(), "new", n)
	check(s.t, s.broker.Close())
	s.start(s.config.Listen)
	if r.inMemory {
		first = s.fill(s.dial(), "new", n)
	}
	return first
}

func wantIncarnationChanged(t *testing.T, op string, err error) {
	t.Helper()
	if !errors.Is(err, client.ErrIncarnationChanged) {
		t.Errorf("%s: got %v, want ErrIncarnationChanged", op, err)
	}
}

func TestPositionsOfAnEarlierIncarnationAreRejected(t *testing.T) {
	for _, r := range resets {
		memnet.Run(t, r.name, func(t *testing.T) { testPositionsAreRejected(t, r) })
	}
}

func testPositionsAreRejected(t *testing.T, r reset) {
	s := newTestDeployment(t, !r.inMemory)
	c, ctx := s.dial(), within(t)
	locks := c.Cache("locks")
	s.fill(c, "old", 3)
	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	check(t, err)
	for range 3 {
		_, err := sub.Next(ctx)
		check(t, err)
	}
	cursor := sub.Cursor()
	_, version, err := locks.Get(ctx, "lock")
	check(t, err)
	nextChange, stop := iter.Pull2(locks.Watch(ctx, client.WatchOptions{Retained: true}))
	defer stop()
	for range 2 { // the value and Synced
		_, err, _ := nextChange()
		check(t, err)
	}

	memnet.Advance(time.Millisecond) // the versions of a new cache start at the time in microseconds
	first := s.apply(r, 5)

	if !r.reusesOffsets && first <= cursor.Offsets[0] {
		t.Errorf("the new stream starts at offset %d, which the old one used", first)
	}
	m, err := sub.Next(ctx)
	wantIncarnationChanged(t, fmt.Sprintf("resumed subscription (record %q)", m.Data), err)
	_, err = c.Subscribe(ctx, "orders", client.FromCursor(cursor))
	wantIncarnationChanged(t, "FromCursor", err)

	_, ok, err := locks.PutIf(ctx, "lock", []byte("stolen"), 0, version)
	if ok || err != nil {
		t.Errorf("PutIf with an old version: applied %v, error %v", ok, err)
	}
	_, ok, err = locks.DeleteIf(ctx, "lock", version)
	if ok || err != nil {
		t.Errorf("DeleteIf with an old version: applied %v, error %v", ok, err)
	}
	_, err, _ = nextChange()
	if !errors.As(err, new(*client.GapError)) {
		t.Errorf("resumed watch: got %v, want a gap", err)
	}

	fresh, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	check(t, err)
	m, err = fresh.Next(ctx)
	if err != nil || m.Offset != first || string(m.Data) != "new0" || m.Incarnation == cursor.Incarnation {
		t.Fatalf("first record of the new stream: %+v, %v", m, err)
	}
	if r.inMemory {
		return
	}
	_, err = c.ReadPage(ctx, "orders", 0, first, client.ReadOptions{Incarnation: cursor.Incarnation})
	wantIncarnationChanged(t, "ReadPage", err)
	_, _, err = c.PublishIf(ctx, "orders", first+5, client.Records(nil), client.IfIncarnation(cursor.Incarnation))
	wantIncarnationChanged(t, "PublishIf", err)
	_, _, err = c.PublishEventIf(ctx, "orders", first+5, client.Event{Entity: "entity"},
		client.IfIncarnation(cursor.Incarnation))
	wantIncarnationChanged(t, "PublishEventIf", err)
	_, ok, err = c.PublishIf(ctx, "orders", first+5, client.Records(nil), client.IfIncarnation(m.Incarnation))
	if !ok || err != nil {
		t.Errorf("PublishIf in the current incarnation: applied %v, error %v", ok, err)
	}
}

func TestPositionsSurviveARestart(t *testing.T) { memnet.Test(t, testPositionsSurviveARestart) }

func testPositionsSurviveARestart(t *testing.T) {
	s := newTestDeployment(t, true)
	c, ctx := s.dial(), within(t)
	deleteBoth(s)
	s.create()
	sub, err := c.Subscribe(ctx, "orders")
	check(t, err)
	cursor := sub.Cursor()
	check(t, c.Cache("locks").Put(ctx, "lock", nil, 0))
	_, version, err := c.Cache("locks").Get(ctx, "lock")
	check(t, err)
	check(t, s.broker.Close())
	s.start(s.config.Listen)

	page, err := c.ReadPage(ctx, "orders", 0, cursor.Offsets[0], client.ReadOptions{})
	if err != nil || page.Incarnation != cursor.Incarnation {
		t.Errorf("read of the empty stream: %+v, %v", page, err)
	}
	_, ok, err := c.Cache("locks").PutIf(ctx, "lock", nil, 0, version)
	if !ok || err != nil {
		t.Errorf("PutIf: applied %v, error %v", ok, err)
	}
	s.fill(c, "new", 1)
	resumed, err := c.Subscribe(ctx, "orders", client.FromCursor(cursor))
	check(t, err)
	m, err := resumed.Next(ctx)
	if err != nil || m.Offset != cursor.Offsets[0] {
		t.Errorf("got %+v, %v; want offset %d", m, err, cursor.Offsets[0])
	}
}

func TestReadersNoticeAStreamOrCacheRecreatedWithMoreShards(t *testing.T) {
	s := newTestDeployment(t, true)
	c, ctx := s.dial(), within(t)
	s.fill(c, "old", 1) // The client caches both routes.
	deleteBoth(s)
	s.stream.Shards = 3
	s.cache.Shards = 3
	s.create()
	sub, err := c.Subscribe(ctx, "orders")
	check(t, err)
	if positions := sub.Positions(); len(positions) != 3 {
		t.Errorf("subscribed to %v, want 3 shards", positions)
	}
	positions := map[uint32]client.Offset{}
	for _, err := range c.Cache("locks").Watch(ctx, client.WatchOptions{Retained: true, Positions: positions}) {
		if len(positions) != 3 {
			wantIncarnationChanged(t, "watch with an outdated shard count", err)
		}
		break
	}
}

func TestWatchResumesIdleShards(t *testing.T) {
	b := clienttest.Run(t, func(c *broker.Config) { c.DevShards = 8 })
	k, ctx := b.Client().Cache("config"), within(t)
	positions := map[uint32]client.Offset{}
	partial := map[uint32]client.Offset{}
	check(t, k.Put(ctx, "first", nil, 0))
	for change, err := range k.Watch(ctx, client.WatchOptions{Retained: true, Positions: positions}) {
		check(t, err)
		if change.Synced {
			break
		}
		partial[change.Shard] = change.Offset + 1
	}
	const changes = 20
	for i := range changes {
		check(t, k.Put(ctx, fmt.Sprint("key", i), nil, 0))
	}
	for _, test := range []struct {
		name     string
		from     map[uint32]client.Offset
		wantGaps bool
	}{{"all shards", positions, false}, {"only the shard that had a change", partial, true}} {
		seen, gaps := map[string]bool{}, 0
		for change, err := range k.Watch(ctx, client.WatchOptions{From: test.from}) {
			if errors.As(err, new(*client.GapError)) {
				gaps++
				continue
			}
			if err != nil {
				t.Fatalf("%s: after %d of %d changes: %v", test.name, len(seen), changes, err)
			}
			if !change.Synced {
				seen[change.Key] = true
			}
			if len(seen) == changes {
				break
			}
		}
		if (gaps > 0) != test.wantGaps || seen["first"] {
			t.Errorf("%s: %d gaps, keys %v", test.name, gaps, seen)
		}
	}
}

func TestAckOfAnEarlierIncarnationIsRejected(t *testing.T) {
	for _, r := range resets {
		if r.name != "recreate" && !r.reusesOffsets {
			continue
		}
		memnet.Run(t, r.name, func(t *testing.T) { testAckIsRejected(t, r) })
	}
}

func testAckIsRejected(t *testing.T, r reset) {
	s := newTestDeployment(t, true)
	c, ctx := s.dial(), within(t)
	// take returns a consumer that holds the next record and has no capacity for another.
	take := func(c *client.Client) (*client.Group, client.Claim) {
		g, err := c.Group("orders", "workers", client.Prefetch(1))
		check(t, err)
		t.Cleanup(func() { g.Close() })
		next, stop := iter.Pull2(g.Messages(ctx))
		t.Cleanup(stop)
		claim, err, _ := next()
		check(t, err)
		return g, claim
	}
	s.fill(c, "old", 1)
	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	check(t, err)
	cursor := sub.Cursor()
	old, oldClaim := take(c)

	// The new record is delivered before any restart, as the old one was.
	check(t, s.broker.Close())
	if r.offline != nil {
		r.offline(s)
	}
	s.start("")
	if r.online != nil {
		r.online(s)
	}
	s.create()
	hidden := s.dial()
	s.fill(hidden, "new", 1)
	take(hidden)
	check(t, s.broker.Close())
	s.start(s.config.Listen)

	if err := old.Ack(ctx, oldClaim); !errors.Is(err, client.ErrStaleClaim) {
		t.Errorf("Ack of a record of the old stream: got %v, want ErrStaleClaim", err)
	}
	wantIncarnationChanged(t, "Seek", old.Seek(ctx, client.FromCursor(cursor)))
}
