package client_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"felix/broker"
	"felix/client"
	"felix/client/clienttest"
	"felix/netio/memnet"
)

// slowLink has 1 Mbit/s, at which a largeRecordBytes record takes longer than every default timeout.
var slowLink = memnet.Shape{Delay: 15 * time.Millisecond, BytesPerSecond: 125_000, SendBufferBytes: 1 << 20}

const largeRecordBytes = 5_000_000

// A linkFixture is a client that reaches a broker over a link. The broker has the durable stream "s".
type linkFixture struct {
	*client.Client
	t    *testing.T
	ctx  context.Context
	link *memnet.Link

	broker *clienttest.Broker
	outage sync.WaitGroup // see atEachOutage
}

// newLinkFixture uses an address outside of loopback, so that QUIC behaves as on a real network. memnet has no path
// MTU discovery, so a test that needs large packets sets packetBytes.
func newLinkFixture(t *testing.T, transport client.Transport, shape memnet.Shape, packetBytes int) *linkFixture {
	b := clienttest.Run(t, func(c *broker.Config) {
		c.Listen, c.Advertise = "192.0.2.1:0", "192.0.2.1"
		c.InsecureOpen = true
		c.Cores = 1
		c.MaxPacketBytes = packetBytes
	})
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	t.Cleanup(cancel)
	f := &linkFixture{t: t, ctx: ctx, link: memnet.NewLink(t, shape), broker: b}
	f.Client = b.Client(client.WithTransport(transport), client.WithTuning(client.Tuning{MaxPacketBytes: packetBytes}))
	check(t, b.CreateStream(ctx, broker.StreamConfig{Name: "s", Durable: true}))
	t.Cleanup(func() { f.link.Set(memnet.Shape{}) })
	return f
}

func (f *linkFixture) publish(bytes int) {
	f.t.Helper()
	_, err := f.Publish(f.ctx, "s", make([]byte, bytes))
	check(f.t, err)
}

// slowly runs transfer on slowLink, and checks that it moves the given payload once.
func (f *linkFixture) slowly(name string, bytes int, transfer func() error) {
	f.t.Helper()
	f.link.Set(slowLink)
	start, before := time.Now(), f.link.BytesToServer()+f.link.BytesFromServer()
	err := transfer()
	moved := f.link.BytesToServer() + f.link.BytesFromServer() - before
	f.t.Logf("%s: %d bytes in %v", name, moved, memnet.Since(start))
	if err != nil || moved < bytes || moved > bytes*5/4 {
		f.t.Fatalf("%s: moved %d bytes for a payload of %d: %v", name, moved, bytes, err)
	}
}

func onEachTransport(t *testing.T, test func(t *testing.T, f *linkFixture)) {
	t.Parallel()
	for _, transport := range []client.Transport{client.TCP, client.QUIC} {
		memnet.Run(t, fmt.Sprint(transport), func(t *testing.T) {
			test(t, newLinkFixture(t, transport, memnet.Shape{Delay: slowLink.Delay}, 0))
		})
	}
}

func TestSlowLinkCarriesALargeRecord(t *testing.T) {
	onEachTransport(t, func(t *testing.T, f *linkFixture) {
		f.slowly("publish", largeRecordBytes, func() error {
			_, err := f.Publish(f.ctx, "s", make([]byte, largeRecordBytes))
			return err
		})
		f.slowly("read", largeRecordBytes*4/3, func() error { // A page is encoded in base64.
			_, err := f.ReadPage(f.ctx, "s", 0, 0, client.ReadOptions{})
			return err
		})
		f.slowly("subscribe", largeRecordBytes, func() error {
			sub, err := f.Subscribe(f.ctx, "s", client.FromEarliest())
			check(t, err)
			defer sub.Close()
			_, err = sub.Next(f.ctx)
			return err
		})
	})
}

// A transfer that shares the link is too slow for the extra time that its size gives it.
func TestSlowLinkShareCarriesAPublish(t *testing.T) {
	onEachTransport(t, func(t *testing.T, f *linkFixture) {
		share := slowLink
		share.BytesPerSecond /= 10
		f.slowly("publish", 1e6, func() error {
			f.link.Set(share)
			_, err := f.Publish(f.ctx, "s", make([]byte, 1e6))
			return err
		})
	})
}

func TestSlowLinkCarriesLargeRequests(t *testing.T) {
	onEachTransport(t, func(t *testing.T, f *linkFixture) {
		value := make([]byte, largeRecordBytes)
		f.slowly("put", len(value), func() error { return f.Cache("c").Put(f.ctx, "k", value, 0) })
		f.slowly("get", len(value), func() error {
			_, _, err := f.Cache("c").Get(f.ctx, "k")
			return err
		})
		f.slowly("transaction", len(value)*4/3, func() error {
			return f.Transact(f.ctx, func(tx *client.Tx) error { return tx.Publish("s", value) })
		})
		var server sync.WaitGroup
		defer server.Wait()
		ctx, cancel := context.WithCancel(f.ctx)
		defer cancel()
		server.Go(func() {
			f.Serve(ctx, "s", func(context.Context, client.Envelope) (client.Envelope, error) {
				return client.Envelope{}, nil
			})
		})
		memnet.Advance(time.Second)
		value = value[:1<<20] // the largest request
		f.slowly("request", 2*len(value), func() error {
			_, err := f.Request(f.ctx, "s", client.Envelope{Data: value})
			return err
		})
	})
}

// Each job takes three leases to arrive, and delays the responses to the renewals of the previous job.
func TestSlowLinkKeepsTheLeasesOfLargeJobs(t *testing.T) {
	const jobs, jobBytes, lease = 3, 2_000_000, 5 * time.Second
	onEachTransport(t, func(t *testing.T, f *linkFixture) {
		for range jobs {
			f.publish(jobBytes)
		}
		g, err := f.Group("s", "workers", client.Visibility(lease))
		check(t, err)
		defer g.Close()
		f.slowly("consume", jobs*jobBytes, func() error {
			var acks sync.WaitGroup
			defer acks.Wait()
			next := client.Offset(0)
			for job, err := range g.Messages(f.ctx) {
				check(t, err)
				memnet.Advance(2 * lease)
				if job.Offset != next || job.Attempts != 1 {
					t.Fatalf("got attempt %d of offset %d, want offset %d", job.Attempts, job.Offset, next)
				}
				check(t, context.Cause(job.Context()))
				acks.Go(func() {
					if err := g.Ack(f.ctx, job); err != nil {
						t.Error(err)
					}
				})
				next++
				if next == jobs {
					break
				}
			}
			return nil
		})
	})
}

func TestQUICPathWithTheSmallestMTU(t *testing.T) {
	memnet.Test(t, func(t *testing.T) { newLinkFixture(t, client.QUIC, memnet.Shape{MTU: 1280}, 0).publish(100_000) })
}

// The packets keep their size in memnet, so the link recovers once the connection has had the time to end.
func TestQUICPathWithAFallenMTUIsReplaced(t *testing.T) {
	wide, narrow := memnet.Shape{Delay: slowLink.Delay}, memnet.Shape{Delay: slowLink.Delay, MTU: 1280}
	for name, shapes := range map[string][2]memnet.Shape{"publisher": {narrow, wide}, "subscriber": {wide, narrow}} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newLinkFixture(t, client.QUIC, wide, 1280)
			sub, err := f.Subscribe(f.ctx, "s", client.FromEarliest())
			check(t, err)
			defer sub.Close()
			f.link.SetEach(shapes[0], shapes[1])
			go f.Publish(f.ctx, "s", make([]byte, 100_000))
			for start := time.Now(); f.Stats()[0].Connections > 0; memnet.Advance(10 * time.Millisecond) {
				if time.Since(start) > 20*time.Second {
					t.Fatal("the connection is still open")
				}
			}
			f.link.Set(wide)
			_, err = sub.Next(f.ctx)
			check(t, err)
		})
	}
}

func TestNamedSubscriptionIsClosedDuringAnOutage(t *testing.T) {
	for _, object := range []string{"subscription", "client"} {
		t.Run(object, func(t *testing.T) {
			onEachTransport(t, func(t *testing.T, f *linkFixture) {
				sub := f.subscribeAndFinishRecord()
				f.link.Set(memnet.Shape{BlackHole: true})
				memnet.Advance(15 * time.Second) // The client notices that its connections are lost.
				if object == "client" {
					checkOutcomeUnknown(t, f.Close())
				}
				checkOutcomeUnknown(t, sub.Close())
			})
		})
	}
}

// The link fails while the request is in flight, so only the response is lost. The link does not recover.
func TestWriteWithALostResponseHasAnUnknownOutcome(t *testing.T) {
	type write func(context.Context) error
	for name, prepare := range map[string]func(*linkFixture) write{
		"commit": func(f *linkFixture) write { return f.subscribeAndFinishRecord().Commit },
		"delete": func(f *linkFixture) write {
			check(f.t, f.CreateStream(f.ctx, "other", client.StreamOptions{})) // leaves an idle control stream
			return func(ctx context.Context) error { return f.DeleteStream(ctx, "s") }
		},
		"ack": func(f *linkFixture) write {
			f.publish(1)
			g, err := f.Group("s", "workers")
			check(f.t, err)
			for job, err := range g.Messages(f.ctx) {
				check(f.t, err)
				return func(ctx context.Context) error { return g.Ack(ctx, job) }
			}
			return nil
		},
	} {
		// The first timeout ends the first attempt, the second a retry, and the third outlasts the retries.
		for _, timeout := range []time.Duration{time.Second, 20 * time.Second, 4 * time.Minute} {
			t.Run(fmt.Sprint(name, " within ", timeout), func(t *testing.T) {
				onEachTransport(t, func(t *testing.T, f *linkFixture) {
					send := prepare(f)
					ctx, cancel := context.WithTimeout(f.ctx, timeout)
					defer cancel()
					failure := slowLink.Delay / 2
					if name == "delete" {
						failure += 2 * slowLink.Delay // A read precedes the request.
					}
					time.AfterFunc(failure, func() { f.link.Set(memnet.Shape{BlackHole: true}) })
					checkOutcomeUnknown(t, send(ctx))
				})
			})
		}
	}
}

// atEachOutage runs test once for each of the first round trips of an operation, on each transport. The test calls
// scheduleOutage just before the operation. The link then fails while the request of that round trip is in flight, and
// recovers when the client has lost its connections. duringOutage runs before the recovery.
func atEachOutage(t *testing.T, test func(t *testing.T, f *linkFixture, scheduleOutage func(duringOutage func()))) {
	for roundTrip := range 10 {
		t.Run(fmt.Sprint("round trip ", roundTrip), func(t *testing.T) {
			onEachTransport(t, func(t *testing.T, f *linkFixture) {
				test(t, f, func(duringOutage func()) {
					f.outage.Go(func() {
						memnet.Advance(time.Duration(4*roundTrip+1) * slowLink.Delay / 2)
						f.link.Set(memnet.Shape{BlackHole: true})
						memnet.Advance(time.Second)
						duringOutage()
						memnet.Advance(14 * time.Second)
						f.link.Set(memnet.Shape{Delay: slowLink.Delay})
					})
				})
			})
		})
	}
}

func TestDeleteStreamSparesARecreatedStream(t *testing.T) {
	atEachOutage(t, func(t *testing.T, f *linkFixture, scheduleOutage func(func())) {
		isRecreated := false
		scheduleOutage(func() { // The creation fails if the first stream still exists, because the settings differ.
			isRecreated = f.broker.CreateStream(f.ctx, broker.StreamConfig{Name: "s", Shards: 3, InMemory: true}) == nil
		})
		err := f.DeleteStream(f.ctx, "s")
		f.outage.Wait()
		if err != nil && !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Fatal(err)
		}
		if isRecreated {
			f.publish(1)
		}
	})
}

func TestNewNamedSubscriptionKeepsItsStartAfterALostResponse(t *testing.T) {
	atEachOutage(t, func(t *testing.T, f *linkFixture, scheduleOutage func(func())) {
		check(t, f.CreateStream(f.ctx, "old", client.StreamOptions{Shards: 2}))
		for i := range 8 {
			_, err := f.Publish(f.ctx, "old", nil, client.Key(fmt.Sprint(i)))
			check(t, err)
		}
		scheduleOutage(func() {})
		sub, err := f.Subscribe(f.ctx, "old", client.Named("reader"), client.FromLatest())
		f.outage.Wait()
		check(t, err)
		defer sub.Close()
		ctx, cancel := context.WithTimeout(f.ctx, 10*time.Second)
		defer cancel()
		if m, err := sub.Next(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got the record %v and the error %v, want no old record", m, err)
		}
	})
}

// subscribeAndFinishRecord returns a named subscription that has an uncommitted position.
func (f *linkFixture) subscribeAndFinishRecord() *client.Subscription {
	sub, err := f.Subscribe(f.ctx, "s", client.Named("reader"), client.FromEarliest())
	check(f.t, err)
	for range 2 { // The second call of Next finishes the first record.
		f.publish(1)
		_, err = sub.Next(f.ctx)
		check(f.t, err)
	}
	return sub
}

func checkOutcomeUnknown(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, client.ErrOutcomeUnknown) || errors.Is(err, client.ErrUnavailable) {
		t.Errorf("got %v, want ErrOutcomeUnknown", err)
	}
}
