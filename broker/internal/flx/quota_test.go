package flx

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/netio/wire"
	"felix/wal/record"
)

// startWithQuota starts a broker with the quota q and the stream updates.
func startWithQuota(t *testing.T, q service.Quota, change func(*testConfig)) *fixture {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) {
		c.Quotas = service.QuotaConfig{Tenants: map[string]service.Quota{"t1": q}, Burst: time.Millisecond}
		if change != nil {
			change(c)
		}
	}})
	f.createStream("updates", 1, fanout.DropNew)
	return f
}

// setQuota sets the quota of tenant t1 in the catalog.
func (f *fixture) setQuota(q rbac.Quota) {
	f.t.Helper()
	_, err := f.catalog.Access.Change(f.t.Context(), rbac.Identity{Root: true}, "t1", rbac.Change{Quota: &q})
	if err != nil {
		f.t.Fatal(err)
	}
	f.service.ReloadQuota("t1")
}

func TestQuotaRejectsAckedPublishes(t *testing.T) { memnet.Test(t, testQuotaRejectsAckedPublishes) }

func testQuotaRejectsAckedPublishes(t *testing.T) {
	f := startWithQuota(t, service.Quota{MsgsPerSec: 1}, nil)
	k := f.connect().openAuthenticated()
	// one write, so that the quota cannot refill in between
	all := wire.AppendPublish(nil, batch(1, "updates", "", "a", "b", "c"))
	all = wire.AppendPublish(all, batch(2, "updates", "", "x"))
	all = wire.AppendMessage(all, &wire.PublishBatch{Scope: wire.Scope{TenantID: "t1", Namespace: "default", Stream: "updates"}, Count: 1, Records: record.Append(nil, nil), RequestID: 3, HasRequestID: true, Ack: wire.AckPerBatch})
	all = wire.AppendPublish(all, idempotent(4, 7, 0))
	// rejected together with its predecessor
	all = wire.AppendPublish(all, idempotent(5, 7, 1))
	k.writeRaw(all)
	if a := k.readAck(); a.Failed {
		t.Fatalf("ack %+v", a)
	}
	if a := k.readAck(); !a.Failed || a.Code != wire.CodeOverloaded || a.Retry != wire.RetryAfter || a.Reason != wire.ReasonTenantQuota || a.RetryAfterMillis != 3000 {
		t.Fatalf("ack %+v", a)
	}
	for id := uint64(3); id < 6; id++ {
		if e, ok := k.readMessage().(*wire.PublishError); !ok || e.RequestID != id || e.Reason != wire.ReasonTenantQuota || e.RetryAfterMillis == 0 {
			t.Fatalf("%+v", e)
		}
	}
	f.setQuota(rbac.Quota{PublishRecordsPerSec: service.MaxQuotaRate})
	k.publish(idempotent(6, 7, 2))
	if e, ok := k.readMessage().(*wire.PublishError); !ok || e.RequestID != 6 || e.Reason != wire.ReasonTenantQuota {
		t.Fatalf("%+v, want the rejection of the batch before", e)
	}
	for sequence := range uint64(3) {
		if sequence == 1 { // the next batch must not overtake it
			k.publish(idempotent(20, 7, 2))
			if e, ok := k.readMessage().(*wire.PublishError); !ok || e.RequestID != 20 || e.Reason != wire.ReasonTenantQuota {
				t.Fatalf("%+v", e)
			}
		}
		k.publish(idempotent(7+sequence, 7, sequence))
		if m, ok := k.readMessage().(*wire.PublishOK); !ok || m.Offset != record.Offset(3+sequence) {
			t.Fatalf("%+v", m)
		}
	}
	if s := f.stats(); len(s.Tenants) != 1 || s.Tenants[0].QuotaRejected != 4 || s.Rejected != 6 {
		t.Errorf("stats %+v", s)
	}
	if q := f.service.Quota("t1"); q.Effective != (rbac.Quota{PublishRecordsPerSec: service.MaxQuotaRate}) || q.Sources["msgs_per_sec"] != service.QuotaFromCatalog {
		t.Errorf("quota %+v", q)
	}
	f.setQuota(rbac.Quota{})
	if q := f.service.Quota("t1"); q.Effective.PublishRecordsPerSec != 1 || q.Sources["msgs_per_sec"] != service.QuotaFromConfig {
		t.Errorf("quota %+v", q)
	}
}

// A stream of unacknowledged publishes pauses at the quota. Nothing is lost or reordered, no memory
// is held during the pause, and other tenants are unaffected.
func TestQuotaThrottlesReaders(t *testing.T) { memnet.Test(t, testQuotaThrottlesReaders) }

func testQuotaThrottlesReaders(t *testing.T) {
	f := startWithQuota(t, service.Quota{MsgsPerSec: 1}, nil)
	p := f.connect()
	k := p.openAuthenticated()
	payloads := func(n int) (list []string) {
		for i := range n {
			list = append(list, strings.Repeat(fmt.Sprintf("%d ", i), 1+i*i*200))
		}
		return list
	}(30)
	var all []byte
	for i, payload := range payloads {
		b := unackedBatch("updates", "", payload)
		if i%7 == 3 { // some in JSON
			all = wire.AppendMessage(all, &wire.PublishBatch{Scope: wire.Scope{TenantID: "t1", Namespace: "default", Stream: "updates"}, Count: 1, Records: b.Records})
			continue
		}
		all = wire.AppendPublish(all, b)
	}
	wrote := make(chan error, 1)
	go func() { _, err := k.s.Write(all); k.s.Close(); wrote <- err }()
	waitFor(t, "the reader to pause", func() bool {
		s := f.stats()
		return s.Records >= 1 && s.IngressBytes == 0 && len(s.Tenants) == 1 && s.Tenants[0].QuotaWaits > 0
	})
	// On another stream of the connection, acknowledged publishes are rejected without delay.
	// Another tenant is unaffected.
	other := p.openAuthenticated()
	other.publish(batch(1, "updates", "", "x"))
	other.readAck()
	other = p.open()
	a := authMessage()
	a.TenantID = "t2"
	other.send(a)
	other.readMessage()
	b := batch(2, "updates", "", "x")
	b.Tenant = []byte("t2")
	other.publish(b)
	if a := other.readAck(); a.Code != wire.CodeNotFound {
		t.Fatalf("ack %+v", a)
	}
	if n := f.stats().Records; n >= uint64(len(payloads)) {
		t.Fatalf("%d records went through", n)
	}
	// still causes a few waits
	f.setQuota(rbac.Quota{PublishBytesPerSec: 16 << 20, PublishRecordsPerSec: 1 << 30})
	if err := <-wrote; err != nil {
		t.Fatal(err)
	}
	sub := p.openAuthenticated()
	sub.send(subscribeTo("updates", 0, record.Start{Kind: record.StartEarliest}))
	sub.readMessage()
	e := p.acceptEvents()
	for i := 0; i < len(payloads); {
		ev := e.next()
		for payload := range record.All(ev.Records) {
			if string(payload) == "x" {
				continue // the acknowledged publish, if the quota admitted it
			}
			if i == len(payloads) || string(payload) != payloads[i] {
				t.Fatalf("a record of the frame at %d has %d bytes, want payload %d", ev.BaseOffset, len(payload), i)
			}
			i++
		}
	}
	waitFor(t, "the books to balance", func() bool { return f.stats().IngressBytes == 0 })
}

// startWithPausedReader returns a broker that has appended four records from its only stream. The reader of that
// stream waits for the quota, and a fifth record has arrived.
func startWithPausedReader(t *testing.T) *fixture {
	f := startWithQuota(t, service.Quota{MsgsPerSec: 1}, nil)
	k := f.connect().openAuthenticated()
	for _, records := range []uint64{2, 4} { // the first batch finds a full bucket
		k.publish(unackedBatch("updates", "", "x", "y"))
		waitFor(t, "a batch to be published", func() bool { return f.stats().Records == records })
	}
	waitFor(t, "the reader to pause", func() bool { s := f.stats(); return len(s.Tenants) == 1 && s.Tenants[0].QuotaWaits == 1 })
	k.publish(unackedBatch("updates", "", "z"))
	memnet.Advance(time.Second) // the publish arrives, and the pause lasts for another second
	return f
}

// Publishes that were read are appended even if the broker drains while the reader is paused.
func TestQuotaDrain(t *testing.T) { memnet.Test(t, testQuotaDrain) }

func testQuotaDrain(t *testing.T) {
	f := startWithPausedReader(t)
	if err := f.server.Drain(t.Context()); err != nil {
		t.Fatal(err)
	}
	if s := f.stats(); s.Records != 4 {
		t.Errorf("%d records were published, want the 4 that had been read", s.Records)
	}
}

// A drain first ends the reader's pause and then interrupts its read. The reader may run between these steps.
func TestDrainDoesNotResumeAPausedReader(t *testing.T) {
	memnet.Test(t, testDrainDoesNotResumeAPausedReader)
}

func testDrainDoesNotResumeAPausedReader(t *testing.T) {
	f := startWithPausedReader(t)
	st := f.onlyStream()
	st.draining.Store(true)
	close(st.drainStarted)
	memnet.Advance(time.Millisecond)
	if s := f.stats(); s.Records != 4 {
		t.Errorf("%d records were published, want the 4 that had been read", s.Records)
	}
}

func TestQuotaSheds(t *testing.T) { memnet.Test(t, testQuotaSheds) }

func testQuotaSheds(t *testing.T) {
	f := startWithQuota(t, service.Quota{MsgsPerSec: 1}, func(c *testConfig) { c.Limits.ShedUnacked = true })
	k := f.connect().openAuthenticated()
	var all []byte
	for range 3 {
		all = wire.AppendPublish(all, unackedBatch("updates", "", "a", "b", "c"))
	}
	k.writeRaw(all)
	// The reader counts the dropped publishes, and the loop counts the appended one.
	waitFor(t, "two to be dropped and one to be published", func() bool { s := f.stats(); return s.Shed == 2 && s.Records == 3 })
	s := f.stats()
	frames, records := f.catalog.Streams.Resolve([]byte("t1"), []byte("default"), []byte("updates")).ShedTotals()
	if frames != 2 || records != 6 || s.Records != 3 || s.Tenants[0].QuotaShed != 2 {
		t.Errorf("%d frames with %d records dropped; stats %+v", frames, records, s)
	}
}

// A tenant's connections and subscriptions are limited, and closing them frees the quota.
func TestConnectionAndSubscriptionQuotas(t *testing.T) {
	f := startServer(t, fixtureOptions{})
	f.createStream("updates", 1, fanout.DropNew)
	f.setQuota(rbac.Quota{Connections: 1, Subscriptions: 1})
	first := f.connect()
	k := first.openAuthenticated()
	first.openAuthenticated() // on the same connection
	second := f.connect()
	rejected := second.open()
	rejected.send(authMessage())
	rejected.wantError(wire.CodeOverloaded)

	subscribe := subscribeTo("updates", 0, record.Start{Kind: record.StartLatest})
	k.send(subscribe)
	if m, ok := k.readMessage().(*wire.Subscribed); !ok {
		t.Fatalf("%+v", m)
	}
	k.send(subscribe)
	k.wantError(wire.CodeLimitExceeded)
	if used := f.service.Quota("t1").Used; used != (rbac.Quota{Namespaces: 1, Connections: 1, Subscriptions: 1, Streams: 1, Shards: 1}) {
		t.Errorf("%+v", used)
	}
	first.close()
	waitFor(t, "the places to be free", func() bool {
		used := f.service.Quota("t1").Used
		return used == rbac.Quota{Namespaces: 1, Streams: 1, Shards: 1}
	})
	third := f.connect().openAuthenticated()
	third.send(subscribe)
	if m, ok := third.readMessage().(*wire.Subscribed); !ok {
		t.Errorf("%+v", m)
	}
}

// The delivery quota delays a subscriber's events and a reading client's next request.
func TestDeliveryQuota(t *testing.T) { memnet.Test(t, testDeliveryQuota) }

func testDeliveryQuota(t *testing.T) {
	f := startServer(t, fixtureOptions{change: func(c *testConfig) { c.Quotas.Burst = time.Millisecond }})
	f.createStream("updates", 1, fanout.DropNew)
	p := f.connect()
	k := p.openAuthenticated()
	k.send(subscribeTo("updates", 0, record.Start{Kind: record.StartLatest}))
	k.readMessage()
	e := p.acceptEvents()
	const size, perSec = 1 << 10, 20 << 10
	f.setQuota(rbac.Quota{DeliverBytesPerSec: perSec})
	began := time.Now()
	for i := range uint64(4) {
		k.publish(batch(i, "updates", "", strings.Repeat("x", size)))
		k.readAck()
		e.next()
	}
	// Each of the first three frames delays its successor. The quota also counts the headers.
	const maxHeaderBytes = 100
	least, most := 3*time.Second*size/perSec, 3*time.Second*(size+maxHeaderBytes)/perSec
	if took := time.Since(began); took < least || took > most {
		t.Errorf("4 records came within %v, want %v to %v", took, least, most)
	}
	f.service.MeasureUsage()
	if used := f.service.Quota("t1").Used; used.DeliverBytesPerSec/size != 4 {
		t.Errorf("used: %+v", used)
	}
}

// A client can connect, find its shards and probe the broker while its delivery quota is exhausted. If
// those requests waited, the client would take the broker for unreachable.
func TestDeliveryQuotaDoesNotDelayRouting(t *testing.T) {
	memnet.Test(t, testDeliveryQuotaDoesNotDelayRouting)
}

func testDeliveryQuotaDoesNotDelayRouting(t *testing.T) {
	const perSec = 1 << 10
	f := startWithQuota(t, service.Quota{}, nil)
	f.setQuota(rbac.Quota{DeliverBytesPerSec: perSec})
	p := f.connect()
	k := p.openAuthenticated()
	k.send(subscribeTo("updates", 0, record.Start{Kind: record.StartLatest}))
	k.readMessage()
	e := p.acceptEvents()
	k.publish(batch(0, "updates", "", strings.Repeat("x", 3*perSec)))
	e.next()

	began := time.Now()
	k = f.connect().openAuthenticated()
	for _, request := range []wire.Message{
		&wire.Topology{},
		&wire.StreamShards{Scope: scopeOf("updates")},
		&wire.ShardOwners{TenantID: "t1", Namespace: "default", Name: "updates"},
		&wire.CacheShards{CacheScope: wire.CacheScope{TenantID: "t1", Namespace: "default", Cache: "prices"}},
		&wire.Topology{},
	} {
		k.send(request)
		k.readMessage()
		if took := time.Since(began); took > 100*time.Millisecond {
			t.Fatalf("the response to %s came after %v, want no wait for the quota", request.MessageType(), took)
		}
	}
	for range 2 {
		k.send(&wire.OffsetForTime{Scope: scopeOf("updates")})
		k.readMessage()
	}
	if took := time.Since(began); took < 2*time.Second {
		t.Errorf("other responses came after %v, want a wait for the quota of at least 2s", took)
	}
}

// A poll response counts towards the delivery quota, whether the event loop writes it or, because
// it is large, a goroutine does.
func TestPollResponsesAreChargedToDeliveryQuota(t *testing.T) {
	for name, size := range map[string]int{"small": maxOnLoopPollBytes / 4, "large": 8 * maxOnLoopPollBytes} {
		memnet.Run(t, name, func(t *testing.T) {
			f, p := startGroups(t, fixtureOptions{})
			p.publish(strings.Repeat("x", size))
			f.setQuota(rbac.Quota{DeliverBytesPerSec: 1 << 30})
			k := p.openAuthenticated()
			k.send(&wire.GroupPoll{GroupScope: groupScope(), MaxRecords: 1, RequestID: 9})
			if m, ok := k.readMessage().(*wire.GroupRecords); !ok || len(m.Records) != 1 {
				t.Fatalf("poll response %#v, want one record", m)
			}
			charged := int64(0)
			waitFor(t, "the response to be charged", func() bool {
				// The reader charges earlier responses when it has handled another request.
				k.send(&wire.PublishWidth{Scope: scopeOf("updates")})
				f.service.MeasureUsage()
				used := f.service.Quota("t1").Used
				charged += used.DeliverBytesPerSec
				return charged >= int64(size)
			})
		})
	}
}

// A tenant at its storage quota cannot publish to durable streams until data is trimmed.
func TestStorageQuota(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	stored := f.createDurable("stored", 1)
	f.createStream("updates", 1, fanout.DropNew)
	k := f.connect().openAuthenticated()
	publish := func(stream string) wire.Ack {
		k.publish(batch(1, stream, "", strings.Repeat("x", 1000)))
		return k.readAck()
	}
	f.setQuota(rbac.Quota{StoredBytes: 1000})
	for _, full := range []bool{false, true} {
		f.service.MeasureUsage()
		a := publish("stored")
		if a.Failed != full || full && (a.Code != wire.CodeOverloaded || a.Reason != wire.ReasonTenantQuota || !strings.Contains(a.Message, "trim")) {
			t.Errorf("full is %v: %+v", full, a)
		}
		if a := publish("updates"); a.Failed {
			t.Errorf("in memory: %+v", a)
		}
	}
	if err := stored.Shards()[0].TrimOffCore(t.Context(), 1, shard.AnyTime); err != nil {
		t.Fatal(err)
	}
	f.service.MeasureUsage()
	if a := publish("stored"); a.Failed {
		t.Errorf("after a trim: %+v", a)
	}
}

// The fixture makes no periodic measurement, like a broker within one second.
func TestStorageQuotaStopsABurst(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("stored", 1)
	f.setQuota(rbac.Quota{StoredBytes: 100_000})
	k := f.connect().openAuthenticated()
	isRejected := func(bytes int) bool {
		k.publish(batch(1, "stored", "", strings.Repeat("x", bytes)))
		return k.readAck().Reason == wire.ReasonTenantQuota
	}
	for range 25 {
		isRejected(50_000)
	}
	waitFor(t, "the quota to take effect", func() bool { return isRejected(1) })
}

// Keyed state counts as stored bytes. At the quota, only a small commit that deletes state is accepted.
func TestStorageQuotaCoversKeyedState(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("stored", 1)
	f.setQuota(rbac.Quota{StoredBytes: 10_000})
	k := f.connect().openAuthenticated()
	large := make([]byte, 20_000)
	put := wire.StateChange{Key: "k", Value: large}
	remove := wire.StateChange{Key: "k", Delete: true}
	for _, step := range []struct {
		name       string
		eventBytes int
		changes    []wire.StateChange
		isAccepted bool
	}{
		{"first put", 1, []wire.StateChange{put}, true},
		{"put at the quota", 1, []wire.StateChange{put}, false},
		{"no changes", 1, nil, false},
		{"deletion and put", 1, []wire.StateChange{remove, put}, false},
		{"deletion with a large event", 2 * len(large), []wire.StateChange{remove}, false},
		{"deletion", 1, []wire.StateChange{remove}, true},
		{"put after the deletion", 1, []wire.StateChange{put}, true},
	} {
		k.send(&wire.Commit{
			Scope: scopeOf("stored"), EntityKey: []byte("e"), Event: make([]byte, step.eventBytes),
			Changes: step.changes, RequestID: 1,
		})
		want := "storage quota"
		if step.isAccepted {
			want = "commit_ok"
		}
		if got := messageJSON(k.readMessage()); !strings.Contains(got, want) {
			t.Fatalf("%s: got %s, want %q", step.name, got, want)
		}
		// The shard has updated its usage when it responds to a later request.
		k.send(&wire.StateGet{Scope: scopeOf("stored"), EntityKey: []byte("e"), Key: "other", RequestID: 2})
		k.readMessage()
		f.service.MeasureUsage()
	}
}

// The published clients report a shard count of 0 as an unknown cache, so they need an error instead.
func TestCacheShardsReportsALimitWithoutExtendedResponses(t *testing.T) {
	f := startServer(t, fixtureOptions{auto: true})
	f.createStream("updates", 1, fanout.DropNew)
	f.setQuota(rbac.Quota{Shards: 1})
	k := f.connect().openAuthenticated()
	k.send(&wire.CacheShards{CacheScope: wire.CacheScope{TenantID: "t1", Namespace: "default", Cache: "c"}})
	k.wantError(wire.CodeLimitExceeded)
}

func TestShardOwnersReportsALimit(t *testing.T) {
	f := startServer(t, fixtureOptions{auto: true})
	f.createStream("updates", 1, fanout.DropNew)
	f.setQuota(rbac.Quota{Shards: 1})
	k := f.connect().openAuthenticated()
	k.send(&wire.ShardOwners{TenantID: "t1", Namespace: "default", Name: "c", Kind: wire.ShardKindCache})
	k.wantError(wire.CodeLimitExceeded)
}
