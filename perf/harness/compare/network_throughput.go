package main

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"felix/client"
	"felix/core/pace"
	"felix/perf/harness/internal/links"
	"felix/perf/harness/internal/scenario"
)

const (
	floodRecordBytes = 4 << 10
	// rampUpTime lets congestion and flow-control windows grow before a rate is measured.
	rampUpTime          = 1500 * time.Millisecond
	minShareOfPlainTCP  = 0.8
	minJobsPerRoundTrip = 500
)

// measureRate runs transfer, and returns the units per second that it counts during -duration after rampUpTime. If
// transfer exhausts its backlog and returns earlier, the measurement ends there.
func (t *testbed) measureRate(transfer func(ctx context.Context, count func(units int))) float64 {
	var total atomic.Int64
	running, end := context.WithCancel(t.Context())
	stop := t.Go(func(ctx context.Context) {
		defer end()
		transfer(ctx, func(units int) { total.Add(int64(units)) })
	})
	defer stop()
	if !pace.Sleep(running, rampUpTime) {
		t.Fatalf("%s: the transfer ended before the measurement; raise -duration for a larger backlog", t.caseName)
	}
	start := time.Now()
	before := total.Load()
	pace.Sleep(running, t.duration)
	return float64(total.Load()-before) / time.Since(start).Seconds()
}

// connectPlainTCP returns the ends of a connection from the first client to the first broker's host.
func (t *testbed) connectPlainTCP() (near, far net.Conn) {
	listener := must(t.brokers[0].Listen("tcp4", netip.AddrPortFrom(t.brokers[0].IP, 0)))
	defer listener.Close()
	near = must(t.clients[0].DialContext(t.Context(), "tcp4", listener.Addr().String()))
	far = must(listener.Accept())
	context.AfterFunc(t.Context(), func() {
		near.Close()
		far.Close()
	})
	return near, far
}

// plainTCPRate returns the bytes per second of one connection without TLS.
func (t *testbed) plainTCPRate() float64 {
	const bufferBytes = 256 << 10
	near, far := t.connectPlainTCP()
	defer near.Close()
	defer far.Close()
	t.Go(func(context.Context) {
		data := make([]byte, bufferBytes)
		for {
			if _, err := near.Write(data); err != nil {
				return
			}
		}
	})
	return t.measureRate(func(ctx context.Context, count func(int)) {
		buffer := make([]byte, bufferBytes)
		for ctx.Err() == nil {
			n, err := far.Read(buffer)
			t.mustUnlessEnded(ctx, err)
			count(n)
		}
	})
}

// flood publishes as fast as possible until ctx ends, and counts the acknowledged bytes.
func (t *testbed) flood(ctx context.Context, c *client.Client, stream string, count func(bytes int)) {
	publisher, err := c.Publisher(stream)
	t.Must(err)
	record := randomBytes(floodRecordBytes)
	var hasFailed atomic.Bool
	done := func(_ client.Ack, err error) {
		if err == nil {
			count(len(record))
		} else if ctx.Err() == nil && !hasFailed.Swap(true) {
			t.Errorf("%s: %v", t.caseName, err)
		}
	}
	for ctx.Err() == nil && !hasFailed.Load() {
		publisher.PublishAsync(ctx, record, done)
	}
}

func (t *testbed) publishRate(transport client.Transport) float64 {
	c := t.dial(client.WithTransport(transport))
	stream := t.newStream(c, 1)
	return t.measureRate(func(ctx context.Context, count func(int)) { t.flood(ctx, c, stream, count) })
}

// newBacklog creates a stream with enough records for a call of measureRate at the given rate.
func (t *testbed) newBacklog(recordsPerSec float64, recordBytes int) (stream string, records int) {
	local := must(t.dialFrom(t.brokers[0]))
	stream = t.newStream(local, 1)
	records = int(recordsPerSec * (rampUpTime + t.duration).Seconds())
	publisher := must(local.Publisher(stream))
	record := randomBytes(recordBytes)
	for range records {
		publisher.PublishAsync(t.Context(), record, nil)
	}
	t.Must(publisher.Flush(t.Context()))
	return stream, records
}

// catchUpRate returns the bytes per second at which a subscriber reads a backlog.
func (t *testbed) catchUpRate(transport client.Transport, expectedBytesPerSec float64) float64 {
	stream, records := t.newBacklog(expectedBytesPerSec/floodRecordBytes, floodRecordBytes)
	subscription := must(t.dial(client.WithTransport(transport)).Subscribe(t.Context(), stream, client.FromEarliest()))
	defer subscription.Close()
	return t.measureRate(func(ctx context.Context, count func(int)) {
		for i := 0; i < records && ctx.Err() == nil; i++ {
			m, err := subscription.Next(ctx)
			t.mustUnlessEnded(ctx, err)
			count(len(m.Data))
		}
	})
}

func formatByteRate(bytesPerSec float64) string { return fmt.Sprintf("%.1f MB/s", bytesPerSec/1e6) }

// measureLinks checks the instrument: plain TCP must see the configured delay and rate.
func measureLinks(r run) {
	r.networkCase("delay", 1, 1, func(t *testbed) {
		near, far := t.connectPlainTCP()
		var samples []time.Duration
		message := []byte{0}
		for range 200 {
			start := time.Now()
			must(near.Write(message))
			must(far.Read(message))
			must(far.Write(message))
			must(near.Read(message))
			samples = append(samples, time.Since(start))
		}
		if fastest := slices.Min(samples); fastest < zoneRoundTrip {
			t.Errorf("a round trip took only %v", fastest)
		}
		median := scenario.Percentile(samples, 50)
		t.ReportTarget(t.caseName, formatWait(median), "2 to 2.5 ms", median <= zoneRoundTrip*5/4)
	})
	r.networkCase("rate", 1, 1, func(t *testbed) {
		t.changeBothWays(t.clients, t.brokers, func(l *links.Link) { l.Bottleneck = newBottleneck(40e6) })
		rate := t.plainTCPRate()
		t.ReportTarget(t.caseName, formatByteRate(rate), "4.5 to 5 MB/s", rate >= 4.5e6 && rate <= 5e6)
	})
	r.networkCase("capacity", 1, 1, func(t *testbed) { t.Report(t.caseName, "%s", formatByteRate(t.plainTCPRate())) })
}

// measureLossyLink measures one client at 30 ms with a loss of 0.1 % in each direction.
func measureLossyLink(r run) {
	for _, side := range []struct {
		name              string
		transport         client.Transport
		congestionControl string
	}{{"quic", client.QUIC, ""}, {"tcp-cubic", client.TCP, "cubic"}, {"tcp-bbr", client.TCP, "bbr"}} {
		r.networkCase(side.name, 1, 1, func(t *testbed) {
			t.setRoundTrip(t.clients, t.brokers, regionRoundTrip)
			t.changeBothWays(t.clients, t.brokers, func(l *links.Link) { l.Loss = 0.001 })
			expected := 30e6
			if side.transport == client.TCP {
				for _, host := range t.network.Hosts {
					t.Must(host.SetCongestionControl(side.congestionControl))
				}
				plain := t.plainTCPRate()
				expected = max(expected, plain)
				t.Report(side.name+": without a broker", "%s", formatByteRate(plain))
			}
			t.deployFelix()
			t.Report(side.name+": subscriber", "%s", formatByteRate(t.catchUpRate(side.transport, expected)))
			t.Report(side.name+": publisher", "%s", formatByteRate(t.publishRate(side.transport)))
		})
	}
}

// measureLongLink has the cases ROLE/TRANSPORT.
func measureLongLink(r run) {
	for _, transport := range bothTransports {
		measure := func(role string, f func(*testbed)) {
			r.networkCase(role+"/"+transport.String(), 1, 1, func(t *testbed) {
				t.setRoundTrip(t.clients, t.brokers, regionRoundTrip)
				t.deployFelix()
				f(t)
			})
		}
		measure("publisher", func(t *testbed) {
			plain := t.plainTCPRate()
			t.reportShareOfPlainTCP(t.publishRate(transport), plain)
		})
		measure("subscriber", func(t *testbed) {
			plain := t.plainTCPRate()
			t.reportShareOfPlainTCP(t.catchUpRate(transport, plain), plain)
		})
		measure("worker", func(t *testbed) { t.measureDistantWorker(transport) })
	}
}

func (t *testbed) reportShareOfPlainTCP(rate, plain float64) {
	t.ReportTarget(t.caseName, against(formatByteRate(rate), formatByteRate(plain), rate/plain),
		fmt.Sprint(minShareOfPlainTCP, "× plain TCP"), rate/plain >= minShareOfPlainTCP)
}

func (t *testbed) measureDistantWorker(transport client.Transport) {
	const jobBytes = 100
	stream, jobs := t.newBacklog(10*minJobsPerRoundTrip/regionRoundTrip.Seconds(), jobBytes)
	group := must(t.dial(client.WithTransport(transport)).Group(stream, "workers"))
	t.Must(group.Create(t.Context(), client.FromEarliest()))
	rate := t.measureRate(func(ctx context.Context, count func(int)) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		t.mustUnlessEnded(ctx, group.Run(ctx, func(_ context.Context, job client.Claim) error {
			count(1)
			if int(job.Offset) == jobs-1 {
				cancel()
			}
			return nil
		}))
	})
	perRoundTrip := rate * regionRoundTrip.Seconds()
	t.ReportTarget(t.caseName, fmt.Sprintf("%.0f jobs per round trip", perRoundTrip),
		fmt.Sprint(minJobsPerRoundTrip), perRoundTrip >= minJobsPerRoundTrip)
}
