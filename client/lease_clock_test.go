package client

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"felix/broker"
	"felix/netio/memnet"
)

const shortLease = time.Second

func (f *leaseFixture) orderByKey() {
	settings := GroupSettings{Ordering: OrderByKey, Lease: shortLease, RetryDelays: []time.Duration{time.Millisecond}}
	check(f.t, f.group(f.direct).Configure(f.ctx, settings))
}

func (f *leaseFixture) publishWithKey(data string) {
	_, err := f.direct.Publish(f.ctx, "jobs", []byte(data), Key([]byte("address")))
	check(f.t, err)
}

// expectNoRecord reads from g for the given time, which also starts the consumer.
func (f *leaseFixture) expectNoRecord(g *Group, d time.Duration) {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.ctx, d)
	defer cancel()
	for m, err := range g.Messages(ctx) {
		if !errors.Is(err, context.DeadlineExceeded) {
			f.t.Fatalf("got %q with the context error %v, and the error %v", m.Data, m.Context().Err(), err)
		}
	}
}

// The delivery waits in the network while another consumer finishes its record and the next record of the key.
func TestLateDeliveryIsNotStarted(t *testing.T) {
	t.Parallel()
	const stall = 3 * shortLease
	for _, transport := range []Transport{TCP, QUIC} {
		for _, idle := range []time.Duration{shortLease / 10, 3 * shortLease} {
			memnet.Run(t, fmt.Sprint(transport, " after ", idle), func(t *testing.T) {
				f := newLeaseFixture(t, broker.GroupLimits{}, nil)
				f.orderByKey()
				addr, freeze := f.link.addr, func() { f.link.stall(stall) }
				if transport == QUIC {
					l := newLink(t, f.broker.Addr().String())
					addr, freeze = l.addr, func() { l.fail(faultStall, stall) }
				}
				c, err := Dial(f.ctx, addr, WithCAFile(f.broker.CAFile()), WithTransport(transport))
				check(t, err)
				t.Cleanup(func() { c.Close() })
				frozen := f.group(c)
				f.expectNoRecord(frozen, idle)

				freeze()
				f.publishWithKey("old")
				f.publishWithKey("new")
				eventually(t, "the record is in flight", func() bool { return f.info().InFlight == 1 })
				other := f.group(f.direct)
				go func() {
					for m, err := range other.Messages(f.ctx) {
						if err == nil {
							_ = other.Ack(f.ctx, m) // the position is checked below
						}
					}
				}()
				for m, err := range frozen.Messages(f.ctx) {
					if err != nil {
						break
					}
					if position := f.info().Committed; m.Offset < position {
						t.Fatalf("%q is started again; the context has the error %v", m.Data, m.Context().Err())
					}
					check(t, frozen.Ack(f.ctx, m))
				}
			})
		}
	}
}

func TestIdleConsumerGetsLiveClaims(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newLeaseFixture(t, broker.GroupLimits{}, nil)
		g := f.group(f.direct, Visibility(shortLease))
		for offset := range Offset(3) {
			f.expectNoRecord(g, 3*shortLease)
			published := time.Now()
			f.publish(nil)
			m := f.take(g, offset, 1)
			if waited := time.Since(published); waited >= shortLease/leaseChecksPerTimeout {
				t.Errorf("the record has waited for %v", waited)
			}
			memnet.Advance(2 * shortLease)
			check(t, m.Context().Err())
			check(t, g.Ack(f.ctx, m))
		}
	})
}

// No timer has fired yet when the application continues.
func TestSuspensionEndsClaimsAtOnce(t *testing.T) {
	t.Parallel()
	for name, hasEnded := range map[string]func(context.Context) bool{
		"Err": func(ctx context.Context) bool { return ctx.Err() != nil },
		"Done": func(ctx context.Context) bool {
			select {
			case <-ctx.Done():
				return true
			default:
				return false
			}
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newLeaseFixture(t, broker.GroupLimits{}, make([][]byte, 1))
			g := f.group(f.direct)
			ctx := f.take(g, 0, 1).Context()
			g.clock.suspendedNanos.Add(int64(defaultVisibilityTimeout))
			if !hasEnded(ctx) || !errors.Is(context.Cause(ctx), ErrStaleClaim) {
				t.Errorf("the context has the cause %v", context.Cause(ctx))
			}
		})
	}
}

func TestLeaseClockCountsOnlyForwardJumps(t *testing.T) {
	var c leaseClock
	for _, step := range []struct {
		name                  string
		monotonic, wall, want time.Duration
	}{
		{"jitter", time.Second, time.Second + time.Millisecond, time.Second},
		{"set back", 2 * time.Second, 2*time.Second - time.Hour, 2 * time.Second},
		{"suspended", 3 * time.Second, 63*time.Second - time.Hour, 63 * time.Second},
		{"running", 4 * time.Second, 64*time.Second - time.Hour, 64 * time.Second},
	} {
		if got := c.convert(step.monotonic, step.wall); got != step.want {
			t.Errorf("%s: got %v, want %v", step.name, got, step.want)
		}
	}
}

func TestResponseThatMayOvertakeAClaimDoesNotBoundIt(t *testing.T) {
	b := newGrantBound(1)
	for _, step := range []struct {
		confirmedSentAt time.Duration
		deliveryID      uint64
		want            time.Duration
	}{{2, 7, 1}, {2, 7, 1}, {3, 8, 2}, {4, 9, 3}} {
		b.confirmedSentAt = step.confirmedSentAt
		if got := b.onDelivery(0, step.deliveryID); got != step.want {
			t.Errorf("delivery %d: got %d, want %d", step.deliveryID, got, step.want)
		}
	}
}

func TestStaleSettleOfOrderedClaimFails(t *testing.T) {
	t.Parallel()
	for name, settle := range map[string]func(context.Context, *Group, Claim) error{
		"ack":         func(ctx context.Context, g *Group, m Claim) error { return g.Ack(ctx, m) },
		"nack":        func(ctx context.Context, g *Group, m Claim) error { return g.Nack(ctx, m, 0) },
		"extend":      func(ctx context.Context, g *Group, m Claim) error { return g.Extend(ctx, m, time.Minute) },
		"dead letter": func(ctx context.Context, g *Group, m Claim) error { return g.DeadLetter(ctx, m) },
		// The client resends the ack in time, but the broker receives it too late.
		"resent ack": func(ctx context.Context, g *Group, m Claim) error {
			g.mu.Lock()
			m.lease.finalSettleSent = true
			g.mu.Unlock()
			return g.Ack(ctx, m)
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newLeaseFixture(t, broker.GroupLimits{}, nil)
			f.orderByKey()
			f.publishWithKey("old")
			g := f.group(f.dial(f.link.addr), Prefetch(1))
			m := f.take(g, 0, 1)
			f.roundTrip(g, m)
			resume := f.link.pause()
			result := make(chan error, 1)
			go func() { result <- settle(f.ctx, g, m) }()
			other := f.group(f.direct)
			check(t, other.Ack(f.ctx, f.take(other, 0, 2)))
			resume()
			if err := <-result; !errors.Is(err, ErrStaleClaim) {
				t.Errorf("got %v", err)
			}
		})
	}
}
