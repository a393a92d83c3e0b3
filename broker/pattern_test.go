package broker

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/rbac"
	"felix/client"
)

// A patternTest has a client that changes streams, and a pattern subscription that reads them.
type patternTest struct {
	*testCluster
	writer *client.Client
	sub    *client.PatternSubscription
}

// newPatternTest returns a test without a subscription.
func newPatternTest(t *testing.T, writer *client.Client) *patternTest {
	return &patternTest{testCluster: &testCluster{t: t, ctx: t.Context()}, writer: writer}
}

func (p *patternTest) create(stream string) {
	p.t.Helper()
	p.must(p.writer.CreateStream(p.ctx, stream, client.StreamOptions{}))
}

func (p *patternTest) publish(stream, text string, options ...client.PublishOption) {
	p.t.Helper()
	p.must(errorOf(p.writer.Publish(p.ctx, stream, []byte(text), options...)))
}

func (p *patternTest) subscribe(c *client.Client, options ...client.PatternOption) {
	p.t.Helper()
	sub, err := c.SubscribePattern(p.ctx, "orders.*", options...)
	p.must(err)
	p.sub = sub
}

// want reads the given records, each written as STREAM=TEXT, in any order. Its timeout is shorter than that
// of a long poll, so that a missed notification fails the test.
func (p *patternTest) want(records ...string) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.ctx, 18*time.Second)
	defer cancel()
	for len(records) > 0 {
		m, err := p.sub.Next(ctx)
		i := slices.Index(records, m.Stream+"="+string(m.Data))
		if err != nil || i < 0 {
			p.t.Fatalf("received %s=%s, error %v; want one of %q", m.Stream, m.Data, err, records[:min(len(records), 5)])
		}
		records = slices.Delete(records, i, i+1)
	}
}

func (p *patternTest) list(c *client.Client, pattern string) (names []string) {
	p.t.Helper()
	for stream, err := range c.ListStreams(p.ctx, pattern) {
		p.must(err)
		names = append(names, stream.Name)
	}
	return names
}

// checkCatalogChanges creates, grows and recreates streams while reader is subscribed.
func (p *patternTest) checkCatalogChanges(reader *client.Client) {
	p.publish("orders.eu", "old")
	p.subscribe(reader)
	p.publish("orders", "no match")
	p.publish("orders.eu", "a")
	p.publish("orders.us.west", "b")
	p.want("orders.eu=a", "orders.us.west=b")

	p.must(p.writer.GrowStream(p.ctx, "orders.eu", 2))
	var keyed []string
	for i := range 8 {
		p.publish("orders.eu", fmt.Sprint(i), client.Key(fmt.Sprint(i)))
		keyed = append(keyed, fmt.Sprint("orders.eu=", i))
	}
	p.want(keyed...)
	if offsets := p.sub.Cursor().Streams["orders.eu"].Offsets; offsets[1] == 0 {
		p.t.Errorf("no record of the added shard was read: %v", offsets)
	}

	p.must(p.writer.DeleteStream(p.ctx, "orders.eu"))
	p.create("orders.eu")
	p.publish("orders.eu", "recreated")
	p.publish("orders.us.west", "c")
	p.want("orders.eu=recreated", "orders.us.west=c")
}

func TestPatternFollowsCatalogAndResumes(t *testing.T) {
	t.Parallel()
	for _, transport := range []client.Transport{client.TCP, client.QUIC} {
		b := mustStart(t, Config{Cores: 2, Log: LogConfig{SegmentBytes: 1 << 20}})
		p := newPatternTest(t, mustDial(t, b))
		reader := mustDial(t, b, client.WithTransport(transport))
		p.checkCatalogChanges(reader)

		p.publish("orders.us.west", "unread")
		saved, err := json.Marshal(p.sub.Cursor())
		p.must(err)
		p.must(p.sub.Close())
		p.must(p.writer.DeleteStream(p.ctx, "orders.eu"))
		p.create("orders.eu")
		p.publish("orders.eu", "third")
		p.publish("orders.asia", "new")
		var cursor client.PatternCursor
		p.must(json.Unmarshal(saved, &cursor))
		p.subscribe(reader, client.FromPatternCursor(cursor))
		p.want("orders.us.west=unread", "orders.eu=third", "orders.asia=new")

		// A recreated stream starts above offset 0, so that offset appears to be lost to retention.
		cursor = p.sub.Cursor()
		cursor.Streams["orders.eu"].Offsets[0] = 0
		p.subscribe(reader, client.FromPatternCursor(cursor))
		_, err = p.sub.Next(testContext(t))
		if gap, ok := errors.AsType[*client.GapError](err); !ok || gap.Stream != "orders.eu" {
			t.Fatalf("resumed below the oldest record: %v, want a gap in orders.eu", err)
		}
		p.want("orders.eu=third")

		p.must(p.writer.DeleteStream(p.ctx, "orders.asia"))
		p.await("the cursor omits the deleted stream", func() bool { return len(p.sub.Cursor().Streams) == 2 })
	}
}

func TestPatternSurvivesMoveAndFailover(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	p := &patternTest{testCluster: f, writer: f.dial("b")}
	p.checkCatalogChanges(f.dial("a"))
	f.moveToNextLane(f.brokers["a"], "orders.eu", 2)
	p.publish("orders.eu", "moved")
	p.want("orders.eu=moved")
	f.stop("a")
	p.publish("orders.eu", "after")
	p.create("orders.asia")
	p.publish("orders.asia", "new")
	p.want("orders.eu=after", "orders.asia=new")
}

func TestPatternFollowsPermissions(t *testing.T) {
	t.Parallel()
	config := Config{DataDir: t.TempDir(), Cores: 1, Log: LogConfig{SegmentBytes: 1 << 20}}
	b := mustStart(t, config)
	p := newPatternTest(t, mustDial(t, b, client.WithToken(newKey(t, b))))
	key := rbac.FormatKey(DefaultName, "bob", [32]byte{2})
	hash := sha256.Sum256([]byte(key))
	change := func(c rbac.Change) { p.must(errorOf(b.catalog.Access.Change(p.ctx, root, DefaultName, c))) }
	rule := func(action, stream string) *rbac.Rule {
		return &rbac.Rule{Subject: "key:bob", Action: action, Object: "stream:default/default/" + stream}
	}
	change(rbac.Change{Key: &rbac.APIKey{Name: "bob", Hash: hash[:]}})
	change(rbac.Change{Rule: rule("stream.publish", "orders.secret")})
	reader := mustDial(t, b, client.WithToken(key), client.WithTuning(client.Tuning{Backoff: 10 * time.Millisecond}))
	if _, err := reader.SubscribePattern(p.ctx, "orders.*"); !errors.Is(err, client.ErrForbidden) {
		t.Fatalf("subscribed without any permission: %v", err)
	}

	change(rbac.Change{Rule: rule("stream.subscribe", "orders.eu")})
	for _, stream := range []string{"orders.eu", "orders.secret", "orders.us"} {
		p.publish(stream, "1")
	}
	if names := p.list(reader, "*"); !slices.Equal(names, []string{"orders.eu"}) {
		t.Errorf("listed %q, want only orders.eu", names)
	}
	p.subscribe(reader, client.FromEarliest())
	p.want("orders.eu=1")
	change(rbac.Change{Rule: rule("stream.subscribe", "orders.us")})
	p.want("orders.us=1")

	change(rbac.Change{Rule: rule("stream.subscribe", "orders.eu"), Remove: true})
	change(rbac.Change{Rule: rule("stream.subscribe", "orders.us"), Remove: true})
	change(rbac.Change{Rule: rule("stream.publish", "orders.secret"), Remove: true})
	p.await("the broker has ended both streams", func() bool { return b.listeners.flx.Stats().Subscriptions == 0 })
	p.publish("orders.us", "2")
	p.publish("orders.eu", "2")
	change(rbac.Change{Rule: rule("stream.subscribe", "orders.eu")})
	p.want("orders.eu=2")
}

func TestPatternReportsLimits(t *testing.T) {
	t.Parallel()
	config := Config{Cores: 1, Log: LogConfig{SegmentBytes: 1 << 20}}
	config.Limits.Subscriptions = 3
	b := mustStart(t, config)
	p := newPatternTest(t, mustDial(t, b))
	p.create("orders.a")
	p.subscribe(mustDial(t, b), client.MaxShards(1))
	p.create("orders.b")
	_, err := p.sub.Next(testContext(t))
	p.wantError(err, "more than 1 shards", "MaxShards")
	if _, err := p.writer.SubscribePattern(p.ctx, "*", client.MaxShards(1)); !errors.Is(err, client.ErrTooManyShards) {
		t.Errorf("subscribed beyond MaxShards: %v", err)
	}

	p.subscribe(mustDial(t, b))
	p.must(p.writer.GrowStream(p.ctx, "orders.b", 3))
	_, err = p.sub.Next(testContext(t))
	p.wantError(err, "orders.b", "limit_exceeded")
}

func TestListStreamsReturnsEveryPage(t *testing.T) {
	t.Parallel()
	b := mustStart(t, Config{Cores: 1, AutoCreateMemory: true})
	p := newPatternTest(t, mustDial(t, b))
	names := make([]string, 600)
	for i := range names {
		names[i] = fmt.Sprintf("s%05d", i)
		p.must(errorOf(b.catalog.Streams.Ensure(p.ctx, DefaultName, DefaultName, names[i])))
	}
	for pattern, want := range map[string][]string{
		"*": names, "s*599": names[599:], "s001*": names[100:200], "s00007": names[7:8], "t*": nil,
	} {
		if got := p.list(p.writer, pattern); !slices.Equal(got, want) {
			t.Errorf("%s: listed %d streams, want %d", pattern, len(got), len(want))
		}
	}
}

func TestPatternThatMatches10000Streams(t *testing.T) {
	if os.Getenv("FELIX_TEST_LONG") != "1" {
		t.Skip("set FELIX_TEST_LONG=1")
	}
	const count = 10000
	config := Config{Cores: 2, MemoryBudget: 4 << 30}
	config.Limits.Subscriptions = count
	b := mustStart(t, config)
	p := newPatternTest(t, mustDial(t, b))
	names := make([]string, count)
	for i := range names {
		names[i] = fmt.Sprintf("orders.%05d", i)
		p.must(b.CreateStream(p.ctx, StreamConfig{Name: names[i], InMemory: true}))
	}
	if got := p.list(p.writer, "orders.*"); !slices.Equal(got, names) {
		t.Errorf("listed %d streams, want %d", len(got), count)
	}
	_, err := p.writer.SubscribePattern(p.ctx, "orders.*")
	p.wantError(err, "more than 4096 shards", "MaxShards", "max_subscriptions_per_conn")

	began := time.Now()
	p.subscribe(mustDial(t, b), client.MaxShards(count))
	t.Logf("subscribed to %d streams in %v", count, time.Since(began))
	var want []string
	for _, name := range names {
		if strings.HasSuffix(name, "99") {
			p.publish(name, "x")
			want = append(want, name+"=x")
		}
	}
	p.want(want...)
}
