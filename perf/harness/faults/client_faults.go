package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker/health"
	"felix/client"
	"felix/perf/harness/internal/scenario"
)

// This file is the faults that clients bring.

// fanOut starts brokers whose cores can be filled by the subscribers of one stream, clicks of acme.
func (s *site) fanOut(shards int) {
	for _, n := range s.nodes {
		n.settings["event_batch_max_events"], n.settings["max_requests_per_conn_per_sec"] = "1", "0"
		n.settings["max_frame_bytes"], n.settings["publish_conn_inflight_bytes"] = "1MiB", "2MiB" // for short passes
	}
	s.startAll()
	s.nodes[0].run(fmt.Sprint("felix stream create clicks --memory --max-lag 1h --tenant acme --shards ", shards))
}

var acme = client.WithTenant("acme")

// crowd subscribes 6,000 times to clicks.
func (n *node) crowd(opts ...client.SubscribeOption) {
	for range 12 {
		readers := n.dial("readers", acme, client.WithTransport(client.QUIC))
		for range 500 {
			_, err := readers.Subscribe(n.Context(), "clicks", append(opts, client.QueueCapacity(1))...)
			n.Must(err)
		}
	}
}

// holdBackCrowd keeps sending from taking the CPUs that the core needs.
func (n *node) holdBackCrowd() {
	n.await("records come", 0, func() bool { return n.status("/v1/status").Metrics["in_bytes"] > 100_000 })
	n.obey("felix tenant quota acme --deliver-bytes 100KiB")
	n.allowed[health.QuotaExceeded] = "acme"
}

// hotCore has one core lead two busy lanes, while other brokers idle.
func hotCore(sc *scenario.Run) {
	a, _, _ := three(sc)
	a.fanOut(6)
	defer a.load()()
	var busy []uint32
	a.await("fx-1 leads all shards", 0, func() bool {
		busy = nil
		for _, s := range a.status("/v1/status?stream=clicks").Streams {
			for i, shard := range s.Shards {
				if shard.Broker != a.name {
					a.run(fmt.Sprintf("felix cluster move %d fx-1", shard.Lane))
					return false
				} else if shard.Core == 0 {
					busy = append(busy, uint32(i))
				}
			}
		}
		return len(busy) >= 2
	})
	p, err := a.dial("web", acme).Publisher("clicks", client.NoAck())
	a.Must(err)
	a.crowd(client.Shard(busy[0]))
	a.crowd(client.Shard(busy[1]))
	var rate atomic.Int64 // of each shard
	rate.Store(100)
	record, last, due := make([]byte, 32<<10), time.Now(), 0.0
	defer a.every(5*time.Millisecond, func(ctx context.Context) {
		due, last = due+min(time.Since(last).Seconds(), 0.05)*float64(rate.Load()), time.Now()
		for ; due > 0; due-- {
			p.PublishAsync(ctx, record, nil, client.ToShard(busy[0]))
			p.PublishAsync(ctx, record, nil, client.ToShard(busy[1]))
		}
	})()
	a.holdBackCrowd()
	a.allowed[health.ShardHot] = "clicks"
	// Just enough to fill the core, so that half of it fills none.
	steady := a.every(2*health.Interval, func(context.Context) {
		s := a.status("/v1/status")
		if load := s.Brokers[0].CoreLoads[0]; load < 0.92 {
			rate.Store(int64(float64(rate.Load()) / max(load, 0.5)))
		}
	})
	a.await("the core is full", patience, func() bool { return a.status("/v1/status").Metrics["busiest_core"] > 0.92 })
	a.mark()
	hot := a.expect(health.CoreHot, "fx-1", 0)
	if steady(); !strings.Contains(hot.Command, "cluster move") {
		sc.Fatalf("%v", hot.Command)
	}
	a.obey(hot.Command)
	a.gone(health.CoreHot, 0)
}

// hotShard sends everything with one key.
func hotShard(sc *scenario.Run) {
	n := alone(sc)
	n.fanOut(8)
	defer n.load()()
	n.crowd()
	var keys, sent atomic.Int64
	keys.Store(1)
	p, err := n.dial("web", acme).Publisher("clicks", client.NoAck())
	n.Must(err)
	record := make([]byte, 32<<10)
	defer n.every(0, func(ctx context.Context) {
		key := client.Key(fmt.Sprint("guest", sent.Add(1)%keys.Load()))
		p.PublishAsync(ctx, record, nil, key)
	})()
	n.holdBackCrowd()
	hot := n.expect(health.ShardHot, "clicks", 0)
	n.obey(n.expect(health.CoreHot, "fx-1", 0).Command)
	n.above(health.ShardHot, health.CoreHot)
	log, _ := os.ReadFile(n.file("log"))
	if _, metrics := n.get("/metrics"); len(hot.Keys) != 1 || hot.Keys[0].Key != "guest0" ||
		strings.Contains(string(log)+string(metrics), "guest0") {
		sc.Errorf("the keys are %v, or log or metrics have one", hot.Keys)
	}
	n.obey(hot.Command)
	keys.Store(1000)
	n.gone(health.ShardHot, 0)
	n.gone(health.CoreHot, 0)
}

func slowSubscriber(sc *scenario.Run) {
	a, b, c := three(sc)
	a.startAll()
	defer a.load()()
	a.run("felix stream create payments --retention 20m --max-lag 20s")
	billing := b.spawn("felix sub payments")
	a.await("it subscribes", 0, func() bool { return a.status("/v1/status?stream=payments").SubscriberCount == 1 })
	billing.Signal(syscall.SIGSTOP)
	a.run("head -c 24000000 /dev/zero | base64 -w 65536 | felix pub payments") // more than sockets hold
	a.pour("payments", 100)
	losing := c.expect(health.RetentionOverrun, "felix@", 10*time.Second)
	behind := a.expect(health.SubscriberLag, "felix@", 20*time.Second)
	a.above(health.SubscriberLag, health.RetentionOverrun)
	c.obey(losing.Command)
	c.gone(health.RetentionOverrun, 0)
	for _, n := range a.nodes {
		if out := n.obey(behind.Command); !strings.Contains(out, behind.Subscriber) {
			sc.Errorf("%s lists\n%s", n.name, out)
		}
	}
	billing.Signal(syscall.SIGCONT)
	a.gone(health.SubscriberLag, 0)
}

func stuckGroup(sc *scenario.Run) {
	n := alone(sc)
	n.settings["group_visibility_timeout_ms"] = "1000"
	n.start()
	defer n.load()()
	n.run("felix pub jobs 1 2 3 && felix group create jobs mail")
	// Dead letters that a group has when it is first measured are not new.
	n.await("the group is measured", 0, func() bool { return n.status("/v1/status?stream=jobs").SubscriberCount == 1 })
	n.mark()
	worker := n.spawn("felix consume jobs --group mail -- test -e mended")
	p := n.expect(health.GroupStuck, "mail", 0)
	n.obey(p.Command + " && touch mended")
	n.obey(quoted(p.Advice))
	n.gone(health.GroupStuck, 0)

	worker.Kill()
	g, err := n.dial("worker").Group("jobs", "mail")
	n.Must(err)
	n.obey("felix pub jobs 4")
	for claim, err := range g.Messages(sc.Context()) {
		n.Must(err)
		stop := n.every(300*time.Millisecond, func(ctx context.Context) { g.Extend(ctx, claim, 2*time.Second) })
		n.obey(n.expect(health.GroupStuck, "mail has held", 20*time.Second).Command)
		stop()
		n.Must(g.Ack(sc.Context(), claim))
		break
	}
	n.gone(health.GroupStuck, 0)
}

// slowLink returns an address that leads to the broker, with 160 KiB/s towards it.
func (n *node) slowLink() string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	n.Must(err)
	context.AfterFunc(n.Context(), func() { l.Close() })
	n.every(0, func(context.Context) {
		near, err := l.Accept()
		if err != nil {
			return
		}
		far, err := net.Dial("tcp", n.addr(0))
		if err != nil {
			near.Close()
			return
		}
		context.AfterFunc(n.Context(), func() { near.Close(); far.Close() })
		n.background.Go(func() { io.Copy(near, far) })
		n.every(100*time.Millisecond, func(context.Context) { io.CopyN(far, near, 16<<10) })
	})
	return l.Addr().String()
}

// fullMemory has large batches come slowly.
func fullMemory(sc *scenario.Run) {
	n := alone(sc)
	for _, key := range []string{"publish_inflight_bytes", "publish_conn_inflight_bytes", "max_frame_bytes"} {
		n.settings[key] = "4MiB"
	}
	n.settings["advertise"] = n.slowLink()
	n.start()
	defer n.load()()
	n.run("felix stream create scans --memory")
	for range 4 {
		c := n.dialAt(n.settings["advertise"], "scanner", client.WithTransport(client.TCP))
		n.every(0, func(ctx context.Context) { c.Publish(ctx, "scans", make([]byte, 900<<10)) })
	}
	n.mark()
	n.obeySetting(n.expect(health.MemoryFull, "scanner", 0))
	n.gone(health.MemoryFull, 0)
}

func refusedClient(sc *scenario.Run) {
	n := alone(sc)
	n.start()
	n.key = strings.TrimSpace(n.run("felix key create ann --role admin,operator 2>/dev/null"))
	defer n.load()()
	n.run("felix stream create invoices && felix key create shop --role publisher --stream orders --out shop.key")
	shop := n.dial("webshop", client.WithKeyFile(n.file("shop.key")))
	n.mark()
	n.every(200*time.Millisecond, func(ctx context.Context) { shop.Publish(ctx, "invoices", nil) })
	n.obey(quoted(n.obey(n.expect(health.ClientRejected, "webshop", 2*time.Second).Command)))
	n.gone(health.ClientRejected, 20*time.Second)
}

func reachedQuota(sc *scenario.Run) {
	n := alone(sc)
	n.start()
	defer n.load()()
	n.obey("felix tenant create acme && felix tenant quota acme --publish-records 5")
	c := n.dial("acme", client.WithTenant("acme"))
	n.every(20*time.Millisecond, func(ctx context.Context) { c.Publish(ctx, "events", nil) })
	p := n.expect(health.QuotaExceeded, "acme", 0)
	sc.Logf("%v", n.obey(p.Command))
	n.obey(p.Command + " --publish-records 1000")
	n.gone(health.QuotaExceeded, 0)
}

func nearLimits(sc *scenario.Run) {
	n := alone(sc)
	n.settings["max_client_connections"] = "70"
	n.start()
	defer n.load()()
	for range 60 {
		_, err := n.dial("one of many").StreamInfo(sc.Context(), "orders")
		n.Must(err)
	}
	n.mark()
	n.allowed[health.NearLimit] = "fx-1"
	n.obeySetting(n.expect(health.NearLimit, "70 clients", 0))
	n.gone(health.NearLimit, 0)

	for _, l := range n.status("/v1/status").Brokers[0].Limits {
		if l.Resource == "TCP connections" {
			n.obey(fmt.Sprintf("prlimit --pid %d --nofile=%d:", n.ready.PID, 2*l.Used+12))
		}
	}
	n.obey(n.expect(health.NearLimit, "TCP connections", 0).Command)
	n.gone(health.NearLimit, 0)
}
