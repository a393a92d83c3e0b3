package main

import (
	"context"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"felix/perf/harness/internal/links"
)

// An injector starts a fault on one broker. The fault lasts until lift is called or the case ends.
type injector func(t *testbed, broker int) (lift func())

// A fault is a condition under which a cluster is measured.
type fault struct {
	name       string
	inject     injector
	needsDisks bool // see mountDisks
	// isHealthy means that no broker is worse than its peers, so that no leader may change.
	isHealthy bool
}

var brokerFaults = []fault{
	{name: "frozen-disk", inject: freezeDisk, needsDisks: true},
	{name: "slow-disk", inject: throttleDisk, needsDisks: true},
	{name: "cpu", inject: throttleCPU},
	{name: "loss", inject: loseIncomingPackets(0.25)},
	{name: "delay", inject: delayPackets},
	{name: "unreachable", inject: blockClients, isHealthy: true},
}

var controlFaults = []fault{
	{name: "no-fault", inject: func(*testbed, int) func() { return func() {} }, isHealthy: true},
	{name: "all-slow-disk", inject: onAllBrokers(throttleDisk), needsDisks: true, isHealthy: true},
	{name: "all-cpu", inject: onAllBrokers(throttleCPU), isHealthy: true},
	// With much more loss, TCP is silent for longer than an election timeout.
	{name: "all-loss", inject: onAllBrokers(loseIncomingPackets(0.05)), isHealthy: true},
	{name: "all-delay", inject: onAllBrokers(delayPackets), isHealthy: true},
	{name: "hot-lane", inject: floodOneLane, isHealthy: true},
}

// mountDisks gives each broker a file system on a loop device. It must precede the start of the brokers.
func (t *testbed) mountDisks() {
	for _, dir := range t.disks {
		image := filepath.Join(t.TempDir(), "image")
		t.Exec("mkfs.ext4", "-q", "-E", "lazy_journal_init=1", image, "16G") // The file is sparse.
		t.Exec("mount", "-o", "loop,noinit_itable", image, dir)
		t.Cleanup(func() { t.Exec("umount", "--lazy", dir) })
	}
}

func freezeDisk(t *testbed, broker int) func() {
	t.Exec("fsfreeze", "--freeze", t.disks[broker])
	var once sync.Once
	thaw := func() { once.Do(func() { t.Exec("fsfreeze", "--unfreeze", t.disks[broker]) }) }
	t.Cleanup(thaw)
	return thaw
}

func throttleDisk(t *testbed, broker int) func() {
	const writesPerSec = 20
	device := strings.TrimSpace(t.Exec("mountpoint", "--fs-devno", t.disks[broker]))
	return t.ThrottleWrites(t.pids[broker], device, writesPerSec)
}

func throttleCPU(t *testbed, broker int) func() {
	const percent = 3
	return t.ThrottleCPU(t.pids[broker], percent)
}

func loseIncomingPackets(share float64) injector {
	return func(t *testbed, broker int) func() {
		set := func(loss float64) {
			t.Must(t.network.Change(t.network.Hosts, t.brokers[broker:][:1], func(l *links.Link) { l.Loss = loss }))
		}
		set(share)
		return func() { set(0) }
	}
}

func delayPackets(t *testbed, broker int) func() {
	t.setRoundTrip(t.network.Hosts, t.brokers[broker:][:1], 200*time.Millisecond)
	return func() { t.setRoundTrip(t.network.Hosts, t.brokers[broker:][:1], zoneRoundTrip) }
}

func blockClients(t *testbed, broker int) func() { return t.block(t.clients, broker) }

func (t *testbed) block(hosts []*links.Host, broker int) (lift func()) {
	set := func(isBlocked bool) {
		t.changeBothWays(hosts, t.brokers[broker:][:1], func(l *links.Link) { l.Blocked = isBlocked })
	}
	set(true)
	return func() { set(false) }
}

func onAllBrokers(inject injector) injector {
	return func(t *testbed, _ int) func() {
		var lifts []func()
		for broker := range t.brokers {
			lifts = append(lifts, inject(t, broker))
		}
		return func() {
			for _, lift := range lifts {
				lift()
			}
		}
	}
}

// floodOneLane publishes to a stream with one shard as fast as possible.
func floodOneLane(t *testbed, _ int) func() {
	c := t.dial()
	stream := t.newStream(c, 1)
	return t.Go(func(ctx context.Context) { t.flood(ctx, c, stream, func(int) {}) })
}
