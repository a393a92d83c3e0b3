package shard

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/fanout"
	"felix/netio/wire"
	"felix/wal/record"
)

// A publisher appends batches to a shard, with several in flight. Record n of publisher p contains
// p and n.
type publisher struct {
	id    uint32
	shard *Shard
	sent  uint64
	done  completion
	base  record.Offset // end of the acknowledged records
}

func (p *publisher) run(t *testing.T, batches, inFlight int, size func() int) {
	p.done = make(completion, inFlight)
	post := func(a *Append) {
		n := size()
		a.Records = a.Records[:0]
		for range n {
			payload := binary.BigEndian.AppendUint32(nil, p.id)
			payload = binary.BigEndian.AppendUint64(payload, p.sent)
			a.Records = record.Append(a.Records, payload)
			p.sent++
		}
		a.RecordCount, a.Done = uint32(n), p.done
		if err := p.shard.host.loop.PostOffCore(core.Func(func(l *core.Loop) { p.shard.Append(l, a) })); err != nil {
			t.Error(err)
		}
	}
	open := 0
	for range min(inFlight, batches) {
		post(&Append{})
		batches--
		open++
	}
	for open > 0 {
		a := <-p.done
		open--
		if a.Outcome != model.Appended || a.BaseOffset < p.base {
			t.Errorf("publisher %d: %v at %d, after %d", p.id, a.Outcome, a.BaseOffset, p.base)
		}
		p.base = a.BaseOffset + record.Offset(a.RecordCount)
		if batches > 0 {
			post(a)
			batches--
			open++
		}
	}
}

// A reader drains a subscription's queue, like a connection's writer.
type reader struct {
	fanout.Subscription
	shard *Shard
	from  record.Offset
	tail  record.Offset // the shard's end when the reader joined
	next  record.Offset // end of the records read so far
	gaps  uint64
	seen  map[uint32]uint64 // the next record number expected from each publisher
	dst   []*fanout.Frame
}

// join subscribes on the shard's loop.
func (r *reader) join(t *testing.T, start func() record.Start) bool {
	failed := make(chan error, 1)
	err := r.shard.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
		from, tail, err := r.shard.Topic().Subscribe(l, &r.Subscription, start())
		r.from, r.tail, r.next = from, tail, from
		failed <- err
	}))
	if err == nil {
		err = <-failed
	}
	if err == nil {
		err = r.shard.host.loop.PostOffCore(core.Func(func(l *core.Loop) { r.shard.Topic().Start(l, &r.Subscription) }))
	}
	if err != nil {
		t.Error(err)
		return false
	}
	r.seen = make(map[uint32]uint64)
	return true
}

// read takes the queued frames once and checks them. It returns false if the queue was empty.
func (r *reader) read(t *testing.T, maxBytes int) bool {
	r.dst = r.TakeFrames(r.dst[:0], maxBytes)
	if r.NeedsRefill() {
		if err := r.shard.host.loop.PostOffCore(core.Func(func(l *core.Loop) { r.shard.Topic().Refill(l, &r.Subscription) })); err != nil {
			t.Error(err)
		}
	}
	for frames := r.dst; len(frames) > 0; {
		b, n := fanout.Coalesce(frames)
		frames = frames[n:]
		for len(b) > 0 {
			h, body, rest, ok, err := wire.SplitFrame(b, 1<<30)
			var e wire.Events
			if err == nil && ok {
				err = e.Parse(h.Flags, body)
			}
			if err != nil || !ok {
				t.Errorf("frame: %v", err)
				return false
			}
			b = rest
			if e.BaseOffset < r.next {
				t.Errorf("offset %d again, after %d", e.BaseOffset, r.next)
			}
			gap := uint64(e.BaseOffset - r.next)
			r.gaps += gap
			for payload := range record.All(e.Records) {
				id, number := binary.BigEndian.Uint32(payload), binary.BigEndian.Uint64(payload[4:])
				if next, ok := r.seen[id]; ok && (number < next || number > next && r.gaps == 0) {
					t.Errorf("record %d of publisher %d, expected %d", number, id, next)
				}
				r.seen[id] = number + 1
			}
			r.next = e.BaseOffset + record.Offset(e.Count)
		}
	}
	n := len(r.dst)
	fanout.ReleaseAll(r.dst)
	return n > 0
}

// leave unsubscribes and checks the subscription's counters.
func (r *reader) leave(b *broker) {
	b.on(r.shard, func(l *core.Loop) { r.shard.Topic().Unsubscribe(l, &r.Subscription) })
	st := r.Stats()
	if offered := uint64(st.Next - st.StartOffset); offered != st.TakenRecords+st.DroppedRecords+st.DiscardedAtUnsubscribe {
		b.t.Errorf("offered %d, taken %d, dropped %d, discarded %d", offered, st.TakenRecords, st.DroppedRecords, st.DiscardedAtUnsubscribe)
	}
	if r.gaps > st.DroppedRecords {
		b.t.Errorf("gaps of %d records, %d counted as dropped", r.gaps, st.DroppedRecords)
	}
}

// Subscribers with every policy join at random offsets, read at random speeds and leave, on real
// loops. Each sees contiguous offsets, except for gaps that add up to its drop counter, and all
// counters are consistent.
func TestDeliveryWithEveryPolicy(t *testing.T) {
	for _, cores := range []int{1, 2, 4} {
		for _, policy := range []fanout.Policy{fanout.DropNew, fanout.DropOld, fanout.Block, fanout.CatchUp} {
			t.Run(fmt.Sprintf("cores=%d/%v", cores, policy), func(t *testing.T) {
				b := newBroker(t, options{cores: cores, host: HostConfig{Limits: fanout.Limits{RingRecords: 4000, MinRecords: 100, RingBytes: 1 << 20}}})
				stream := b.stream(model.StreamConfig{Name: "s", Shards: 4})
				var publishers, readers sync.WaitGroup
				totals := make([]atomic.Uint64, len(stream.Shards()))
				for i, s := range stream.Shards() {
					for k := range 2 {
						p := &publisher{id: uint32(10*i + k), shard: s}
						rng := rand.New(rand.NewPCG(uint64(i), uint64(k)))
						publishers.Go(func() {
							p.run(t, 600, 1+rng.IntN(32), func() int { return 1 + rng.IntN(30)*rng.IntN(3) })
							totals[i].Add(p.sent)
						})
					}
				}
				ctx, stop := context.WithCancel(context.Background())
				defer stop()
				for i := range 12 {
					rng := rand.New(rand.NewPCG(uint64(i), 99))
					readers.Go(func() {
						for round := 0; ; round++ {
							r := &reader{shard: stream.Shards()[i%len(stream.Shards())]}
							r.Policy, r.QueueFrames, r.QueueBytes = policy, 1+rng.IntN(60), 1<<(10+rng.IntN(10))
							ok := r.join(t, func() record.Start {
								start, end := r.shard.Bounds()
								return []record.Start{{}, {Kind: record.StartEarliest},
									{Kind: record.StartOffset, Offset: start + record.Offset(rng.Uint64N(uint64(end-start)+1))}}[rng.IntN(3)]
							})
							if !ok {
								return
							}
							last := round >= 5
							for reads := 0; last || reads < 20+rng.IntN(50); {
								if r.read(t, 1<<(6+rng.IntN(12))) {
									reads++
									for range rng.IntN(4) {
										runtime.Gosched()
									}
									continue
								}
								if r.Wait(ctx) != nil { // everything is published
									break
								}
							}
							if ctx.Err() != nil {
								for {
									if r.read(t, 1<<20) {
										continue
									}
									live := make(chan bool, 1)
									b.on(r.shard, func(l *core.Loop) {
										live <- r.Stats().State == fanout.Live
									})
									if <-live && r.Stats().QueuedFrames == 0 {
										break
									}
								}
								st := r.Stats()
								if st.Next != record.Offset(totals[i%len(stream.Shards())].Load()) {
									t.Errorf("offered up to %d of %d", st.Next, totals[i%len(stream.Shards())].Load())
								}
								if r.gaps+uint64(st.Next-r.next) != st.DroppedRecords {
									t.Errorf("%v: gaps of %d and %d at the end, %d counted as dropped", policy, r.gaps, st.Next-r.next, st.DroppedRecords)
								}
								if policy == fanout.Block && st.DroppedRecords != 0 {
									t.Errorf("block dropped %d", st.DroppedRecords)
								}
							}
							r.leave(b)
							if ctx.Err() != nil {
								return
							}
						}
					})
				}
				publishers.Wait()
				stop()
				readers.Wait()
				for i, s := range stream.Shards() {
					b.on(s, func(*core.Loop) {
						st := s.Stats()
						check(t, "appended", st.Appended, record.Offset(totals[i].Load()))
						check(t, "delivered", st.Delivered, st.Appended)
						check(t, "held", st.BlockedAppends, 0)
						check(t, "subscriptions", st.Subscriptions, 0)
						books := s.Topic().Totals()
						check(t, "books", books.Offered, books.TakenByWriters+books.Dropped+books.DiscardedAtUnsubscribe)
					})
				}
				b.delete(stream.Config.Name)
				check(t, "bytes held at the end", b.slabs.InUseBytes(), 0)
			})
		}
	}
}

// 2,000 subscribers join at random historical offsets while publishers append at full rate. From
// its start offset until well past the switch to live delivery, no subscriber misses a record or
// sees a duplicate.
func TestJoinsUnderFullRate(t *testing.T) {
	joins := 2000
	if testing.Short() || raceEnabled {
		joins = 400
	}
	for _, cores := range []int{1, 2} {
		t.Run(fmt.Sprintf("cores=%d", cores), func(t *testing.T) {
			b := newBroker(t, options{cores: cores, skipOwnerChecks: true})
			stream := b.stream(model.StreamConfig{Name: "s", Shards: uint32(cores), OnSlow: fanout.Block})
			var publishers, joiners sync.WaitGroup
			var stop atomic.Bool
			for i, s := range stream.Shards() {
				p := &publisher{id: uint32(i), shard: s}
				publishers.Go(func() {
					for !stop.Load() {
						p.run(t, 200, 32, func() int { return 1 + int(p.sent%3) })
					}
				})
			}
			const goroutines = 4
			for i := range goroutines {
				rng := rand.New(rand.NewPCG(uint64(i), 5))
				joiners.Go(func() {
					for range joins / goroutines {
						r := &reader{shard: stream.Shards()[i%cores]}
						r.Policy, r.QueueFrames = fanout.Block, 64
						if !r.join(t, func() record.Start {
							start, end := r.shard.Bounds()
							back := min(record.Offset(rng.IntN(2000)), end-start)
							return record.Start{Kind: record.StartOffset, Offset: end - back}
						}) {
							return
						}
						for r.next < r.tail+50 {
							if !r.read(t, 64<<10) {
								if err := r.Wait(t.Context()); err != nil {
									t.Error(err)
									return
								}
							}
						}
						r.leave(b)
						if st := r.Stats(); r.gaps != 0 || st.DroppedRecords != 0 || r.from != st.StartOffset {
							t.Errorf("from %d to %d: gaps of %d, dropped %d", r.from, r.next, r.gaps, st.DroppedRecords)
						}
					}
				})
			}
			joiners.Wait()
			stop.Store(true)
			publishers.Wait()
		})
	}
}
