package sharequeue

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
	"felix/netio/flow"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

const (
	testGroup   = "workers"
	testLease   = 10 * time.Second
	testTimeout = 2 * time.Second // of a request to a shard
)

// A fixture is a service on one core with a simulated disk, and a durable stream of two shards that has testGroup. It
// runs on the virtual clock.
type fixture struct {
	t       *testing.T
	loop    *core.Loop
	service *service.Service
	stream  *shard.Stream
	now     func() time.Duration

	lanes         core.Poller
	commitsPaused atomic.Bool // while it is set, the shards do not learn of completed writes
	resolveErr    error       // if it is not nil, the Resolver fails
	consumers     uint32
}

// Poll implements core.Poller.
func (f *fixture) Poll(l *core.Loop) int {
	if f.commitsPaused.Load() {
		return 0
	}
	return f.lanes.Poll(l)
}

// run runs a test with a fixture whose group has the given settings and a lease of testLease.
func run(t *testing.T, config queuestate.Config, test func(t *testing.T, f *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		f := &fixture{t: t, now: func() time.Duration { return time.Second + time.Since(start) }}
		cores, err := core.NewGroup(core.Config{Cores: 1, CheckLoopOwnership: true, Now: f.now})
		f.must(err)
		f.loop = cores.Loop(0)
		tenants := quota.NewTable(1 << 30)
		host := shard.NewHost(f.loop, shard.HostConfig{
			Slabs: fanout.NewSlabPool(fanout.SlabPoolConfig{}), Tenants: tenants,
			NowMicros: func() int64 { return time.Now().UnixMicro() },
		})
		queue.Register(host, queue.Limits{})
		lane, recovered, err := wal.Open("lane", wal.Options{
			FS: faultfs.New(1 << 30), Backend: wal.BackendSync, Now: time.Now, Notify: f.loop.WakeOffCore,
			SegmentBytes: 1 << 20, ZeroAheadBytes: -1,
		})
		f.must(err)
		host.AddLane(0, lane, recovered)
		f.lanes = host.LanePoller()

		streams := catalog.New(catalog.Config{Hosts: []*shard.Host{host}, Tenants: tenants, AutoCreate: true})
		sessions := auth.NewSessions(auth.Config{IsAuthDisabled: func() bool { return true }}, streams.Access.View)
		f.service, err = service.New(service.Config{Cores: cores, Catalog: streams, Sessions: sessions, Now: time.Now})
		f.must(err)
		f.loop.AddPoller(f)
		f.loop.AddPoller(f.service.Dispatcher(0))
		f.loop.AddPoller(host)
		cores.Start()
		t.Cleanup(func() {
			f.resumeCommits()
			f.must(host.CloseOffCore())
			cores.Close()
		})

		jobs := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "jobs", Shards: 2, Durable: true}
		f.must(streams.CreateStreamWithParents(t.Context(), jobs))
		f.stream, err = streams.Streams.Get("t", "n", "jobs")
		f.must(err)
		config.Lease = testLease
		earliest := service.GroupPosition{Start: record.Start{Kind: record.StartEarliest}}
		f.must(f.group().Create(t.Context(), config, earliest))
		test(t, f)
	})
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) group() service.GroupAdmin { return f.service.Group(f.stream, testGroup) }

func (f *fixture) resumeCommits() {
	f.commitsPaused.Store(false)
	f.loop.WakeOffCore()
	synctest.Wait()
}

// advance lets virtual time pass.
func (f *fixture) advance(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func (f *fixture) publish(partition int, payloads ...string) {
	f.t.Helper()
	batch := shardtest.Payloads(payloads...)
	batch.Shard = f.stream.Shards()[partition]
	_, err := f.service.Publish(f.t.Context(), batch)
	f.must(err)
}

// wantGroup checks the group's state in partition 0.
func (f *fixture) wantGroup(position, inFlight, deadLetters uint64) {
	f.t.Helper()
	synctest.Wait()
	infos, _, err := f.group().Describe(f.t.Context())
	f.must(err)
	shardtest.Check(f.t, "position, records in flight and dead letters",
		[3]uint64{uint64(infos[0].Position), infos[0].InFlight, infos[0].DeadLetters},
		[3]uint64{position, inFlight, deadLetters})
}

func (f *fixture) resolve(key Key) (*shard.Shard, error) {
	if f.resolveErr != nil {
		return nil, f.resolveErr
	}
	return f.stream.Shards()[key.Index], nil
}

// testConn is a service.Conn that never ends.
type testConn struct{}

func (testConn) Context() context.Context          { return context.Background() }
func (testConn) RemoteAddr() net.Addr              { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)} }
func (testConn) Certificates() []*x509.Certificate { return nil }
func (testConn) OnSessionExpired()                 {}

// A consumer is a Session that is subscribed to both partitions.
type consumer struct {
	*Session
	f *fixture
}

func (f *fixture) newConsumer() consumer {
	client, err := f.service.Authenticate(testConn{}, service.Credentials{Tenant: "t", Token: "x"})
	f.must(err)
	f.t.Cleanup(client.Release)
	f.consumers++
	memory := client.Account.Usage.Memory
	s := NewSession(Config{
		Group: testGroup, MemberID: f.consumers, Context: f.t.Context(), Client: client,
		Shares: f.service.Budgets().NewShares(flow.Core{}, memory, memory),
		Loop:   f.loop, Dispatcher: f.service.Dispatcher(0),
		Timeout: func() time.Duration { return testTimeout }, Now: f.now,
	})
	s.Subscribe(Key{Index: 0})
	s.Subscribe(Key{Index: 1})
	return consumer{s, f}
}

// fetch returns a batch, and describes it with "payload/attempt" for each record and the text of each error.
func (c consumer) fetch(maxRecords int, maxWait time.Duration) (*Batch, string) {
	limits := Limits{MaxRecords: maxRecords, MaxBytes: MaxResponseBytes, MaxWait: maxWait}
	batch, err := c.Fetch(c.f.t.Context(), c.f.resolve, limits)
	c.f.must(err)
	var words []string
	for _, d := range batch.Deliveries {
		if d.Err != nil {
			words = append(words, d.Err.Error())
		}
		for _, r := range d.Records {
			words = append(words, fmt.Sprintf("%.10s/%d", r.Payload, r.Attempts))
		}
	}
	return batch, strings.Join(words, " ")
}

// wantFetch fetches and holds records, and checks them.
func (c consumer) wantFetch(maxRecords int, maxWait time.Duration, want string) {
	c.f.t.Helper()
	batch, got := c.fetch(maxRecords, maxWait)
	batch.Hold()
	batch.Release()
	synctest.Wait()
	shardtest.Check(c.f.t, "fetched records", got, want)
}

// acknowledge acknowledges records of partition 0.
func (c consumer) acknowledge(batches ...Acknowledgement) error {
	partitions := []PartitionAcknowledgements{{Batches: batches}}
	c.Acknowledge(c.f.resolve, partitions, true)
	return partitions[0].Err
}

// wantAck acknowledges the records of partition 0 from first to last, and checks the error.
func (c consumer) wantAck(want error, first, last int64, types ...int8) {
	c.f.t.Helper()
	if err := c.acknowledge(Acknowledgement{first, last, types}); !errors.Is(err, want) {
		c.f.t.Errorf("acknowledge offsets %d to %d with %v: got %v, want %v", first, last, types, err, want)
	}
}
