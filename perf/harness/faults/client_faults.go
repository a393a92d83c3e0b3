package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"felix/broker/health"
	"felix/client"
	"felix/core/pace"
	"felix/perf/harness/internal/scenario"
)

// This file contains the faults that clients cause.

// startForFanout starts the brokers with settings that let one stream's subscribers saturate a
// core, and creates that stream, "clicks", in the tenant "acme".
func (s *deployment) startForFanout(shards int) {
	for _, n := range s.nodes {
		n.settings["event_batch_max_events"], n.settings["max_requests_per_conn_per_sec"] = "1", "0"
		n.settings["tenant_quota"] = "subscriptions=unlimited"
		// keeps loop iterations short
		n.settings["max_frame_bytes"], n.settings["publish_conn_inflight_bytes"] = "1MiB", "2MiB"
	}
	s.startAll()
	s.nodes[0].runShell(fmt.Sprint("felix stream create clicks --memory --max-lag 1h --tenant acme --shards ", shards))
}

var withAcmeTenant = client.WithTenant("acme")

// openManySubscriptions opens 6,000 subscriptions to "clicks".
func (n *node) openManySubscriptions(opts ...client.SubscribeOption) {
	for range 12 {
		readers := n.dial("readers", withAcmeTenant, client.WithTransport(client.QUIC))
		for range 500 {
			_, err := readers.Subscribe(n.Context(), "clicks", append(opts, client.QueueCapacity(1))...)
			n.Must(err)
		}
	}
}

// throttleDelivery sets a delivery quota, so that sending to the subscribers does not take the CPU
// time that the broker's core needs.
func (n *node) throttleDelivery() {
	n.await("records arrive", 0, func() bool { return n.fetchStatus("/v1/status").Metrics["in_bytes"] > 100_000 })
	n.runRemediation("felix tenant quota acme --deliver-bytes 100KiB")
	n.allowedProblems[health.QuotaExceeded] = "acme"
}

// injectHotCore makes one core lead two busy lanes while the other brokers are idle.
func injectHotCore(sc *scenario.Run) {
	a, _, _ := newThreeNodes(sc)
	a.startForFanout(6)
	defer a.startLoad()()
	var busy []uint32
	a.await("fx-1 leads all shards", 0, func() bool {
		busy = nil
		for _, s := range a.fetchStatus("/v1/status?stream=clicks").Streams {
			for i, shard := range s.Shards {
				if shard.Broker != a.name {
					a.runShell(fmt.Sprintf("felix cluster move %d fx-1", shard.Lane))
					return false
				} else if shard.Core == 0 {
					busy = append(busy, uint32(i))
				}
			}
		}
		return len(busy) >= 2
	})
	p, err := a.dial("web", withAcmeTenant).Publisher("clicks", client.NoAck())
	a.Must(err)
	a.openManySubscriptions(client.Shard(busy[0]))
	a.openManySubscriptions(client.Shard(busy[1]))
	var rate atomic.Int64 // records per second and shard
	rate.Store(100)
	record, last, due := make([]byte, 32<<10), time.Now(), 0.0
	defer a.Repeat(5*time.Millisecond, func(ctx context.Context) {
		due += min(time.Since(last).Seconds(), 0.05) * float64(rate.Load())
		last = time.Now()
		for ; due > 0; due-- {
			p.PublishAsync(ctx, record, nil, client.ToShard(busy[0]))
			p.PublishAsync(ctx, record, nil, client.ToShard(busy[1]))
		}
	})()
	a.throttleDelivery()
	a.allowedProblems[health.ShardHot] = "clicks"
	// Raise the rate until it just saturates the core, so that half of the load saturates no core.
	stopRamp := a.Repeat(2*health.EvaluationInterval, func(context.Context) {
		s := a.fetchStatus("/v1/status")
		if load := s.Brokers[0].CoreLoads[0]; load < 0.92 {
			rate.Store(int64(float64(rate.Load()) / max(load, 0.5)))
		}
	})
	a.await("the core is saturated", extraWaitTime,
		func() bool { return a.fetchStatus("/v1/status").Metrics["busiest_core"] > 0.92 })
	a.startFaultTimer()
	hot := a.expectProblem(health.CoreHot, "fx-1", 0)
	stopRamp()
	if !strings.Contains(hot.SuggestedCommand, "cluster move") {
		sc.Fatalf("suggested command is not a lane move: %s", hot.SuggestedCommand)
	}
	a.runRemediation(hot.SuggestedCommand)
	a.expectResolved(health.CoreHot, 0)
}

// injectHotShard publishes all records with the same key.
func injectHotShard(sc *scenario.Run) {
	n := newStandalone(sc)
	n.startForFanout(8)
	defer n.startLoad()()
	n.openManySubscriptions()
	var keys, sent atomic.Int64
	keys.Store(1)
	p, err := n.dial("web", withAcmeTenant).Publisher("clicks", client.NoAck())
	n.Must(err)
	record := make([]byte, 32<<10)
	defer n.Repeat(0, func(ctx context.Context) {
		key := client.Key(fmt.Sprint("guest", sent.Add(1)%keys.Load()))
		p.PublishAsync(ctx, record, nil, key)
	})()
	n.throttleDelivery()
	hot := n.expectProblem(health.ShardHot, "clicks", 0)
	// The broker starts to sample keys after the first busy interval, which may already raise the problem.
	n.await("the problem has keys", 0, func() bool {
		hot = n.findProblem(health.ShardHot)
		return hot != nil && len(hot.HotKeys) > 0
	})
	n.runRemediation(n.expectProblem(health.CoreHot, "fx-1", 0).SuggestedCommand)
	n.expectProblemOrder(health.ShardHot, health.CoreHot)
	log, _ := os.ReadFile(n.homePath("log"))
	if _, metrics := n.adminGet("/metrics"); len(hot.HotKeys) != 1 || hot.HotKeys[0].Key != "guest0" ||
		strings.Contains(string(log)+string(metrics), "guest0") {
		sc.Errorf("hot keys are %v; want only guest0, and no key in the log or the metrics", hot.HotKeys)
	}
	n.runRemediation(hot.SuggestedCommand)
	keys.Store(1000)
	n.expectResolved(health.ShardHot, 0)
	n.expectResolved(health.CoreHot, 0)
}

func injectSlowSubscriber(sc *scenario.Run) {
	a, b, c := newThreeNodes(sc)
	a.startAll()
	defer a.startLoad()()
	a.runShell("felix stream create payments --retention 20m --max-lag 20s")
	// The subscriber blocks on its output. A suspended process would lose its connection for lack of heartbeats.
	b.runShell("mkfifo output")
	b.spawn("felix sub payments 1<>output")
	a.await("the subscriber connects", 0, func() bool { return a.fetchStatus("/v1/status?stream=payments").SubscriberCount == 1 })
	// exceeds the socket buffers
	a.runShell("head -c 24000000 /dev/zero | base64 -w 65536 | felix pub payments")
	a.publishAtFixedRate("payments", 100)
	losing := c.expectProblem(health.RetentionOverrun, "felix@", 10*time.Second)
	behind := a.expectProblem(health.SubscriberLag, "felix@", 20*time.Second)
	a.expectProblemOrder(health.SubscriberLag, health.RetentionOverrun)
	c.runRemediation(losing.SuggestedCommand)
	c.expectResolved(health.RetentionOverrun, 0)
	for _, n := range a.nodes {
		if out := n.runRemediation(behind.SuggestedCommand); !strings.Contains(out, behind.Subscriber) {
			sc.Errorf("%s does not list the lagging subscriber:\n%s", n.name, out)
		}
	}
	b.spawn("cat output")
	a.expectResolved(health.SubscriberLag, 0)
}

func injectStuckConsumerGroup(sc *scenario.Run) {
	n := newStandalone(sc)
	n.settings["group_visibility_timeout_ms"] = "1000"
	n.start()
	defer n.startLoad()()
	n.runShell("felix pub jobs 1 2 3 && felix group create jobs mail")
	// Dead letters that exist when a group is first measured do not count as new.
	n.await("the group is measured", 0, func() bool { return n.fetchStatus("/v1/status?stream=jobs").SubscriberCount == 1 })
	n.startFaultTimer()
	worker := n.spawn("felix consume jobs --group mail -- test -e fixed")
	p := n.expectProblem(health.GroupStuck, "mail", 0)
	n.runRemediation(p.SuggestedCommand + " && touch fixed")
	n.runRemediation(lastBackquotedText(p.Advice))
	n.expectResolved(health.GroupStuck, 0)

	worker.Kill()
	// The problem is reported after ten lease durations, and the client's default lease is 30 s.
	g, err := n.dial("worker").Group("jobs", "mail", client.Visibility(2*time.Second))
	n.Must(err)
	n.runRemediation("felix pub jobs 4")
	for claim, err := range g.Messages(sc.Context()) {
		n.Must(err)
		stop := n.Repeat(300*time.Millisecond, func(ctx context.Context) { g.Extend(ctx, claim, 2*time.Second) })
		n.runRemediation(n.expectProblem(health.GroupStuck, "mail has held", 20*time.Second).SuggestedCommand)
		stop()
		n.Must(g.Ack(sc.Context(), claim))
		break
	}
	n.expectResolved(health.GroupStuck, 0)
}

// startThrottledProxy starts a proxy that limits traffic to the broker to 160 KiB/s, and returns
// its address.
func (n *node) startThrottledProxy() string {
	return n.StartProxy(n.listenAddr(0), func(to, from net.Conn) {
		for err := error(nil); err == nil; pace.Sleep(n.Context(), 100*time.Millisecond) {
			_, err = io.CopyN(to, from, 16<<10)
		}
	})
}

// exhaustPublishMemory exhausts the memory for publishes in flight by sending large batches slowly.
func exhaustPublishMemory(sc *scenario.Run) {
	n := newStandalone(sc)
	for _, key := range []string{"publish_inflight_bytes", "publish_conn_inflight_bytes", "max_frame_bytes"} {
		n.settings[key] = "4MiB"
	}
	n.settings["advertise"] = n.startThrottledProxy()
	n.start()
	defer n.startLoad()()
	n.runShell("felix stream create scans --memory")
	for range 4 {
		c := n.dialAt(n.settings["advertise"], "scanner", client.WithTransport(client.TCP))
		n.Repeat(0, func(ctx context.Context) { c.Publish(ctx, "scans", make([]byte, 900<<10)) })
	}
	n.startFaultTimer()
	n.applyAdvisedSetting(n.expectProblem(health.MemoryFull, "scanner", 0))
	n.expectResolved(health.MemoryFull, 0)
}

func publishWithoutPermission(sc *scenario.Run) {
	n := newStandalone(sc)
	n.start()
	n.operatorAPIKey = strings.TrimSpace(n.runShell("felix key create ann --role admin,operator 2>/dev/null"))
	defer n.startLoad()()
	n.runShell("felix stream create invoices && felix key create shop --role publisher --stream orders --out shop.key")
	shop := n.dial("webshop", client.WithKeyFile(n.homePath("shop.key")))
	n.startFaultTimer()
	n.Repeat(200*time.Millisecond, func(ctx context.Context) { shop.Publish(ctx, "invoices", nil) })
	p := n.expectProblem(health.ClientRejected, "webshop", 2*time.Second)
	n.runRemediation(lastBackquotedText(n.runRemediation(p.SuggestedCommand)))
	n.expectResolved(health.ClientRejected, 20*time.Second)
}

func exceedPublishQuota(sc *scenario.Run) {
	n := newStandalone(sc)
	n.start()
	defer n.startLoad()()
	n.runRemediation("felix tenant create acme && felix tenant quota acme --publish-records 5")
	c := n.dial("acme", client.WithTenant("acme"))
	n.Repeat(20*time.Millisecond, func(ctx context.Context) { c.Publish(ctx, "events", nil) })
	p := n.expectProblem(health.QuotaExceeded, "acme", 0)
	sc.Logf("%v", n.runRemediation(p.SuggestedCommand))
	n.runRemediation(p.SuggestedCommand + " --publish-records 1000")
	n.expectResolved(health.QuotaExceeded, 0)
}

func approachConnectionLimits(sc *scenario.Run) {
	n := newStandalone(sc)
	n.settings["max_client_connections"] = "70"
	n.start()
	defer n.startLoad()()
	for range 60 {
		_, err := n.dial("one of many").StreamInfo(sc.Context(), "orders")
		n.Must(err)
	}
	n.startFaultTimer()
	n.allowedProblems[health.NearLimit] = "fx-1"
	n.applyAdvisedSetting(n.expectProblem(health.NearLimit, "70 clients", 0))
	n.expectResolved(health.NearLimit, 0)

	for _, l := range n.fetchStatus("/v1/status").Brokers[0].Limits {
		if l.Resource == "TCP connections" {
			n.runRemediation(fmt.Sprintf("prlimit --pid %d --nofile=%d:", n.broker.PID, 2*l.Used+12))
		}
	}
	n.runRemediation(n.expectProblem(health.NearLimit, "TCP connections", 0).SuggestedCommand)
	n.expectResolved(health.NearLimit, 0)
}
