package main

import (
	"context"
	"reflect"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker"
	"felix/broker/health"
	"felix/client"
	"felix/perf/harness/internal/scenario"
)

func newStandalone(sc *scenario.Run) *node { return newDeployment(sc, "fx-1").nodes[0] }

func newThreeNodes(sc *scenario.Run) (a, b, c *node) {
	nodes := newDeployment(sc, "fx-1", "fx-2", "fx-3").nodes
	return nodes[0], nodes[1], nodes[2]
}

// buildNextVersion builds a felixd that reports a higher version, and returns the command that
// starts it.
func (s *deployment) buildNextVersion() []string {
	version := reflect.TypeFor[broker.Config]().PkgPath() + ".release=99.0.0"
	return []string{s.Build(s.RepoRoot(), "./cmd/felixd", "-ldflags", "-X "+version)}
}

func (n *node) restart() {
	n.stop(syscall.SIGTERM)
	n.start()
	n.awaitStable()
}

func runPartialUpgrade(sc *scenario.Run) {
	a, b, c := newThreeNodes(sc)
	a.brokerCommand = a.buildNextVersion()
	a.startAll()
	a.runShell("felix pub orders before")
	b.brokerCommand = a.brokerCommand
	b.restart()
	a.startFaultTimer()
	a.runRemediation(a.expectProblem(health.UpgradeIncomplete, "fx-3 runs", time.Hour).SuggestedCommand)
	c.brokerCommand = a.brokerCommand
	c.restart()
	a.expectResolved(health.UpgradeIncomplete, 0)
	if got := a.runShell("felix sub orders --until-end"); !strings.Contains(got, "before") {
		sc.Errorf("record lost in the upgrade: the stream contains %q", got)
	}
}

// checkNoFalseAlarms saturates three brokers, restarts them 20 times and upgrades them. Any reported
// problem fails the scenario.
func checkNoFalseAlarms(sc *scenario.Run) {
	a, _, _ := newThreeNodes(sc)
	next := a.buildNextVersion()
	for _, n := range a.nodes {
		delete(n.settings, "segment_bytes")
	}
	a.startAll()
	a.runShell("felix stream create flood --shards 12 --retention-bytes 128MiB")
	a.runShell("felix pub flood idle --count 2000 --acks each") // idle baseline for sync latency
	c := a.dial("flood")
	sub, err := c.Subscribe(sc.Context(), "flood")
	a.Must(err)
	var sent, read atomic.Int64
	// limits the subscriber's lag, since it shares the CPUs
	unread := make(chan struct{}, 100_000)
	a.Repeat(0, func(ctx context.Context) {
		if _, err := sub.Next(ctx); err == nil {
			read.Add(1)
			<-unread
		} else if ctx.Err() == nil {
			sc.Errorf("the subscriber: %v", err)
			<-ctx.Done()
		}
	})
	p, err := c.Publisher("flood")
	a.Must(err)
	record := make([]byte, 256)
	a.Repeat(0, func(ctx context.Context) {
		select {
		case unread <- struct{}{}:
			p.PublishAsync(ctx, record, func(client.Ack, error) {}, client.ToShard(uint32(sent.Add(1)%12)))
		case <-ctx.Done():
		}
	})
	const restarts = 20
	ticker := time.NewTicker(*noFalseAlarmsDuration / (restarts + 4))
	for i := range restarts + 3 {
		n, before := a.nodes[i%3], read.Load()
		<-ticker.C
		if i >= restarts {
			n.brokerCommand = next
		}
		n.restart()
		if read.Load() == before {
			sc.Fatalf("the load has stopped")
		}
	}
	<-ticker.C
	sc.Logf("%d records published, %d read", sent.Load(), read.Load())
}

// omitThirdBroker runs a cluster of two brokers, which acknowledges writes on one disk.
func omitThirdBroker(sc *scenario.Run) {
	a, b, c := newThreeNodes(sc)
	a.start()
	b.start("--join", b.createJoinToken())
	a.startFaultTimer()
	defer a.startLoad()()
	a.expectProblem(health.LowRedundancy, "on one disk", 30*time.Second)
	a.startFaultTimer()
	c.start("--join", c.createJoinToken())
	a.awaitStable()
	a.expectResolved(health.LowRedundancy, 0)
}
