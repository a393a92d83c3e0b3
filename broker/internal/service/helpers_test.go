package service

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testTimeout limits every wait for something that is expected to happen.
const testTimeout = time.Minute

var publishRequirement = rbac.Requirement{Actions: rbac.StreamPublish, ObjectKind: "stream"}

// A fixture is a service on two running cores, with a session of tenant t1 and a durable stream
// that has a shard on each core.
type fixture struct {
	t       *testing.T
	group   *core.Group
	catalog *catalog.Catalog
	service *Service
	session *Session
	shards  [2]*shard.Shard // indexed by owner core

	commitsPaused atomic.Bool // while it is set, the shards do not learn of completed writes
}

// A pausablePoller skips its Poller while paused is set.
type pausablePoller struct {
	core.Poller
	paused *atomic.Bool
}

func (p pausablePoller) Poll(l *core.Loop) int {
	if p.paused.Load() {
		return 0
	}
	return p.Poller.Poll(l)
}

// testConn is a Conn that never ends.
type testConn struct{}

func (testConn) Context() context.Context          { return context.Background() }
func (testConn) RemoteAddr() net.Addr              { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)} }
func (testConn) Certificates() []*x509.Certificate { return nil }
func (testConn) OnSessionExpired()                 {}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newFixture starts a fixture. Zero limits get values that a test does not reach.
func newFixture(t *testing.T, limits Limits) *fixture {
	t.Helper()
	limits.Slots = cmp.Or(limits.Slots, 64)
	limits.FrameBytes = cmp.Or(limits.FrameBytes, 1<<20)
	limits.QueueWait = cmp.Or(limits.QueueWait, time.Hour)
	limits.AckWait = cmp.Or(limits.AckWait, time.Hour)
	start := time.Now()
	group, err := core.NewGroup(core.Config{Cores: 2, CheckLoopOwnership: true, Now: func() time.Duration { return time.Since(start) }})
	must(t, err)
	f := &fixture{t: t, group: group}
	slabs := fanout.NewSlabPool(fanout.SlabPoolConfig{})
	tenants := quota.NewTable(1 << 30)
	var hosts []*shard.Host
	for _, loop := range group.Loops() {
		host := shard.NewHost(loop, shard.HostConfig{Slabs: slabs, Tenants: tenants})
		cache.Register(host)
		queue.Register(host, queue.Limits{})
		id := uint64(loop.ID())
		lane, recovered, err := wal.Open(t.TempDir()+"/lane", wal.Options{
			Lane: id, Now: time.Now, Notify: loop.WakeOffCore, SegmentBytes: 1 << 20, ZeroAheadBytes: -1,
		})
		must(t, err)
		host.AddLane(id, lane, recovered)
		loop.AddPoller(pausablePoller{host.LanePoller(), &f.commitsPaused})
		hosts = append(hosts, host)
	}
	f.catalog = catalog.New(catalog.Config{Hosts: hosts, Tenants: tenants, AutoCreate: true})
	sessions := auth.NewSessions(auth.Config{IsAuthDisabled: func() bool { return true }}, f.catalog.Access.View)
	f.service, err = New(Config{Cores: group, Catalog: f.catalog, Sessions: sessions, Now: time.Now, Limits: limits})
	must(t, err)
	for i, loop := range group.Loops() {
		loop.AddPoller(f.service.Dispatcher(loop.ID()))
		loop.AddPoller(hosts[i])
	}
	group.Start()
	t.Cleanup(func() {
		for _, host := range hosts {
			must(t, host.CloseOffCore())
		}
		group.Close()
	})

	f.session, err = f.service.Authenticate(testConn{}, Credentials{Tenant: "t1", Token: "x"})
	must(t, err)
	t.Cleanup(f.session.Release)
	manage := rbac.Requirement{Actions: rbac.StreamManage, ObjectKind: "stream"}
	config := model.StreamConfig{Tenant: "t1", Namespace: "ns", Name: "orders", Shards: 2, Durable: true}
	must(t, f.session.CreateStream(&manage, config))
	stream, err := f.session.Resolve(&publishRequirement, nil, []byte("t1"), []byte("ns"), []byte("orders"))
	must(t, err)
	for _, s := range stream.Shards() {
		f.shards[s.Owner()] = s
	}
	if f.shards[0] == nil || f.shards[1] == nil {
		t.Fatal("the stream does not have a shard on each core")
	}
	return f
}

// onOrigin runs task on core 0, which is the origin of all requests, and waits for it.
func (f *fixture) onOrigin(task func(l *core.Loop, d *Dispatcher)) {
	f.t.Helper()
	done := make(chan struct{})
	must(f.t, f.group.Loop(0).PostOffCore(core.Func(func(l *core.Loop) {
		task(l, f.service.Dispatcher(0))
		close(done)
	})))
	receive(f.t, done)
}

// stallRemoteCore blocks core 1 until resume is called.
func (f *fixture) stallRemoteCore() (resume func()) {
	stalled, release := make(chan struct{}), make(chan struct{})
	must(f.t, f.group.Loop(1).PostOffCore(core.Func(func(*core.Loop) {
		close(stalled)
		<-release
	})))
	receive(f.t, stalled)
	resume = sync.OnceFunc(func() { close(release) })
	f.t.Cleanup(resume)
	return resume
}

func receive[T any](t *testing.T, c <-chan T) T {
	t.Helper()
	select {
	case v := <-c:
		return v
	case <-time.After(testTimeout):
		t.Fatalf("received nothing within %s", testTimeout)
		panic("unreachable")
	}
}

func wantKind(t *testing.T, err error, want ErrorKind) {
	t.Helper()
	if e, ok := errors.AsType[*Error](err); !ok || e.Kind != want {
		t.Errorf("got error %#v, want kind %d", err, want)
	}
}

func oneRecord(s *shard.Shard) shard.Append {
	return shard.Append{Shard: s, RecordCount: 1, Records: record.Append(nil, []byte("x"))}
}
