package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"felix/client"
	"felix/perf/harness/internal/links"
)

const hugeRecordBytes = 5_000_000

func measureThinPeers(r run) {
	r.networkCase("40-mbit/one-shard", clusterSize, 1, func(t *testbed) { t.saturateUplinks(1) })
	r.networkCase("40-mbit/six-shards", clusterSize, 1, func(t *testbed) { t.saturateUplinks(6) })
	r.networkCase("4-mbit/one-record", clusterSize, 1, func(t *testbed) {
		t.deployFelix()
		c := t.dial()
		stream := t.newStream(c, 1)
		terms := t.sumOfTerms()
		t.changeBothWays(t.brokers, t.brokers, func(l *links.Link) { l.Bottleneck = newBottleneck(4e6) })
		t.timeTransfer(t.caseName, hugeTransfer{c, stream, randomBytes(hugeRecordBytes)}.publish)
		t.reportElectionsSince(terms)
	})
}

// saturateUplinks lets six publishers send records of 4 MB to brokers that can each send 40 Mbit/s in total. Another
// client publishes small records to all lanes.
func (t *testbed) saturateUplinks(shards int) {
	const publishers, recordBytes = 6, 4_000_000
	t.deployFelix()
	stream := t.newStream(t.dial(), uint32(shards))
	small := openPublisher(t)
	terms := t.sumOfTerms()
	for i := range t.brokers {
		uplink := newBottleneck(40e6)
		t.Must(t.network.Change(t.brokers[i:][:1], t.network.Hosts, func(l *links.Link) { l.Bottleneck = uplink }))
	}
	finish := t.startPaced(50*time.Millisecond, small.do)
	var acked, failed atomic.Int64
	var stops []func()
	for i := range publishers {
		publish := publishTo(t.dial(), stream, recordBytes)
		stops = append(stops, t.Go(func(ctx context.Context) {
			for ctx.Err() == nil {
				if err := publish(ctx, i%shards); err == nil {
					acked.Add(1)
				} else if ctx.Err() == nil {
					failed.Add(1)
					t.Logf("%s: %v", t.caseName, err)
				}
			}
		}))
	}
	t.Sleep(t.duration)
	for _, stop := range stops {
		stop()
	}
	t.ReportTarget(t.caseName+": large records",
		fmt.Sprintf("%d acknowledged and %d failed in %v", acked.Load(), failed.Load(), t.duration),
		"progress; no error", acked.Load() > 0 && failed.Load() == 0)
	all := finish()
	_, errorText := all.failures()
	t.Report(t.caseName+": small records", "p50 %s; longest wait %s; %s",
		formatWait(all.percentile(50)), formatWait(all.percentile(100)), errorText)
	t.reportElectionsSince(terms)
}

// reportElectionsSince removes the rate limits, so that the status is current, and compares sumOfTerms with terms.
func (t *testbed) reportElectionsSince(terms int) {
	t.changeBothWays(t.brokers, t.network.Hosts, func(l *links.Link) { l.Bottleneck = nil })
	elections := t.sumOfTerms() - terms
	t.ReportTarget(t.caseName+": leaders", fmt.Sprint(elections, " elections"), "no election", elections == 0)
}

// timeTransfer reports whether transfer succeeds within -duration.
func (t *testbed) timeTransfer(name string, transfer func(context.Context) error) (succeeded bool) {
	ctx, cancel := context.WithTimeout(t.Context(), t.duration)
	defer cancel()
	start := time.Now()
	err := transfer(ctx)
	measured := "completed in " + formatWait(time.Since(start))
	if err != nil {
		measured = fmt.Sprintf("failed after %s: %.160q", formatWait(time.Since(start)), err)
	}
	t.ReportTarget(name, measured, "completes", err == nil)
	return err == nil
}

// A hugeTransfer moves one large value. Its stream and its cache both have the given name, and contain the value.
type hugeTransfer struct {
	client *client.Client
	name   string
	value  []byte
}

var hugeRequests = []struct {
	name string
	do   func(hugeTransfer, context.Context) error
}{
	{"publish", hugeTransfer.publish}, {"subscribe", hugeTransfer.subscribe}, {"queue", hugeTransfer.consume},
	{"put", hugeTransfer.put}, {"get", hugeTransfer.get}, {"transaction", hugeTransfer.transact},
}

func (h hugeTransfer) check(received []byte, err error) error {
	if err == nil && !bytes.Equal(received, h.value) {
		return errors.New("received a different value")
	}
	return err
}

func (h hugeTransfer) publish(ctx context.Context) error {
	_, err := h.client.Publish(ctx, h.name, h.value)
	return err
}

func (h hugeTransfer) subscribe(ctx context.Context) error {
	subscription, err := h.client.Subscribe(ctx, h.name, client.FromEarliest())
	if err != nil {
		return err
	}
	defer subscription.Close()
	m, err := subscription.Next(ctx)
	return h.check(m.Data, err)
}

func (h hugeTransfer) consume(ctx context.Context) error {
	group, err := h.client.Group(h.name, "workers")
	if err != nil {
		return err
	}
	defer group.Close()
	if err := group.Create(ctx, client.FromEarliest()); err != nil {
		return err
	}
	for claim, err := range group.Messages(ctx) {
		if err != nil {
			return err
		}
		return h.check(claim.Data, group.Ack(ctx, claim))
	}
	return errors.New("received no job")
}

func (h hugeTransfer) put(ctx context.Context) error {
	return h.client.Cache(h.name).Put(ctx, "key", h.value, 0)
}

func (h hugeTransfer) get(ctx context.Context) error {
	value, _, err := h.client.Cache(h.name).Get(ctx, "key")
	return h.check(value, err)
}

func (h hugeTransfer) transact(ctx context.Context) error {
	return h.client.Transact(ctx, func(tx *client.Tx) error { return tx.Publish(h.name, h.value) })
}

// measureThinClients has the cases REQUEST/TRANSPORT. Each takes at least 42 s and little CPU time, so they run at the
// same time, each with its own host and link.
func measureThinClients(r run) {
	r.withTestbed("thin clients", 1, len(hugeRequests)*len(bothTransports), func(t *testbed) {
		t.deployFelix()
		local := must(t.dialFrom(t.brokers[0]))
		value := randomBytes(hugeRecordBytes)
		t.setRoundTrip(t.clients, t.brokers, regionRoundTrip)
		t.changeBothWays(t.clients, t.brokers, func(l *links.Link) { l.Bottleneck = newBottleneck(1e6) })
		var cases []func()
		for _, request := range hugeRequests {
			for _, transport := range bothTransports {
				name := request.name + "/" + transport.String()
				if !t.selects(name) {
					continue
				}
				h := hugeTransfer{local, t.newStream(local, 1), value}
				t.Must(h.publish(t.Context()))
				t.Must(h.put(t.Context()))
				h.client = must(t.dialFrom(t.clients[len(cases)], client.WithTransport(transport)))
				cases = append(cases, func() {
					t.timeTransfer(name, func(ctx context.Context) error { return request.do(h, ctx) })
				})
			}
		}
		var running sync.WaitGroup
		for _, measure := range cases {
			running.Go(measure)
		}
		running.Wait()
	})
}
