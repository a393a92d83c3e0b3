package swarm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"felix/client"
)

// This file has the publishers that use the Go client.

var goAbilities = abilities{batches: true, keys: true, headers: true, messageIDs: true, delays: true,
	largeAttributes: true}

// options returns the attributes, ID and codec of m as options of the Go client.
func (m *message) options() []client.SendOption {
	options := asOptions[client.SendOption](m.recordOptions())
	if m.codec != "" {
		options = append(options, client.Compression(m.codec))
	}
	if m.id != "" {
		options = append(options, client.ID(m.id))
	}
	return options
}

// asOptions converts options to the interface To, which they must implement.
func asOptions[To, From any](options []From) (converted []To) {
	for _, option := range options {
		converted = append(converted, any(option).(To))
	}
	return converted
}

// recordOptions returns the options of m that also apply to transactions and conditional publishes.
func (m *message) recordOptions() []client.RecordOption {
	options := []client.RecordOption{client.Timestamp(m.timestamp)}
	if m.key != nil {
		options = append(options, client.Key(m.key))
	}
	for name, value := range m.headers {
		if value == nil {
			options = append(options, client.NullHeader(name))
		} else {
			options = append(options, client.Header(name, string(value)))
		}
	}
	if m.isNull {
		options = append(options, client.NullValue())
	}
	if m.delay > 0 {
		options = append(options, client.Delay(m.delay))
	}
	return options
}

// report passes the Go client's result for m to the history, and returns whether m was acknowledged.
func (a *app) report(s *stream, m *message, ack client.Ack, err error) bool {
	switch {
	case err != nil:
		a.failed(s, m, err, !errors.Is(err, client.ErrOutcomeUnknown), client.ErrInvalid)
	case ack.HasOffset:
		a.stored(s, m, position{ack.Shard, uint64(ack.Offset)})
	case a.driver != nil:
		a.failf("a publish to %s was acknowledged without an offset", s.name)
	}
	return err == nil
}

// publishBlocking publishes one message at a time. It repeats some messages that have an ID.
func publishBlocking(a *app) {
	s, c := a.anyStream(), a.connect()
	a.publish(s, goAbilities, func(m *message) {
		options := asOptions[client.PublishOption](m.options())
		ack, err := c.PublishBatch(a.ctx, s.name, client.Records(m.payloads...), options...)
		if !a.report(s, m, ack, err) || m.id == "" || !s.isDurable || a.chance(0.5) {
			return
		}
		s.history.sending(m.contents, false)
		again, err := c.PublishBatch(a.ctx, s.name, client.Records(m.payloads...), options...)
		isOriginal := again.Duplicate && again.Shard == ack.Shard && again.Offset == ack.Offset
		mayHaveExpired := s.history.table != nil && time.Since(m.createdAt) >= tableDedupWindow
		switch {
		case mayHaveExpired && !isOriginal:
			a.report(s, m, again, err)
		case !a.check(a.ctx, "repeat a message", err), isOriginal:
			s.history.rejected(m.contents)
		case !again.Duplicate && a.has("retention-by-size", "trims"):
			// A shard forgets the IDs of deleted records. The audit checks that the original was deleted.
			s.history.skipped(a.name, position{ack.Shard, uint64(ack.Offset) + 1})
			a.report(s, m, again, nil)
		default:
			a.failf("the message with the ID %s got the ack %+v, and its repeat got %+v", m.id, ack, again)
		}
	})
}

func publishAsync(a *app) { publishAsyncTo(a, a.anyStream()) }

type keyedAck struct {
	key string
	client.Ack
}

// publishAsyncTo pipelines publishes, and checks that the records of each key are stored in call order.
func publishAsyncTo(a *app, s *stream) {
	var mu sync.Mutex
	var acks []keyedAck // by call; zero unless a keyed message was acknowledged
	a.withPublisher(s, goAbilities, nil, func(p *client.Publisher, m *message) {
		mu.Lock()
		call := len(acks)
		acks = append(acks, keyedAck{})
		mu.Unlock()
		a.pendingMessages.Add(1)
		p.PublishBatchAsync(a.ctx, client.Records(m.payloads...), func(ack client.Ack, err error) {
			defer a.pendingMessages.Add(-1)
			a.requireUnderFaults(a.ctx, "publish to "+s.name, err)
			if a.report(s, m, ack, err) && m.key != nil {
				mu.Lock()
				defer mu.Unlock()
				acks[call] = keyedAck{string(m.key), ack}
			}
		}, m.options()...)
	})
	if s.isDurable { // The offsets of an in-memory stream can fall after a restart.
		a.checkOrder(s, acks)
	}
}

// checkOrder checks the acks of one publisher, which are given in the order of its calls.
func (a *app) checkOrder(s *stream, acks []keyedAck) {
	previous := make(map[string]client.Ack)
	for _, ack := range acks {
		if a.driver != nil { // The streams do not grow, so all keys of a shard keep their order.
			ack.key = fmt.Sprint("of shard ", ack.Shard)
		}
		if before := previous[ack.key]; ack.HasOffset && before.Shard == ack.Shard && before.Offset > ack.Offset {
			a.failf("stream %s: key %.20q got the ack %+v after %+v", s.name, ack.key, ack.Ack, before)
		}
		if ack.HasOffset {
			previous[ack.key] = ack.Ack
		}
	}
}

// publishWeakly pipelines publishes with one of the options that turn off deduplication.
func publishWeakly(a *app) {
	publishWeaklyTo(a, a.anyStream(), pick(a.random, "at least once", "at most once", "no ack"))
}

// modeOptions has the options of a publisher by the name of its delivery guarantee.
var modeOptions = map[string][]client.PublisherOption{
	"idempotent":    nil,
	"at least once": {client.AtLeastOnce()},
	"at most once":  {client.AtMostOnce()},
	"no ack":        {client.NoAck()},
}

func publishWeaklyTo(a *app, s *stream, mode string) {
	can := goAbilities
	can.mayStoreRepeatedly = mode == "at least once"
	if mode == "no ack" {
		can.delays = false
		can.maxBytes = a.frameBytes / 2 // A rejection would go unnoticed.
	}
	a.withPublisher(s, can, modeOptions[mode], func(p *client.Publisher, m *message) {
		ctx := a.ctx
		if a.driver != nil && a.chance(0.02) { // A publish that is withdrawn in time must not be stored.
			var cancel context.CancelFunc
			ctx, cancel = context.WithCancel(ctx)
			time.AfterFunc(a.upTo(time.Millisecond), cancel)
		}
		p.PublishBatchAsync(ctx, client.Records(m.payloads...), func(ack client.Ack, err error) {
			a.reportCancellable(s, m, ack, err)
		}, m.options()...)
	})
}

// reportCancellable is like report for a publish whose context may have been cancelled.
func (a *app) reportCancellable(s *stream, m *message, ack client.Ack, err error) {
	if errors.Is(err, context.Canceled) && !errors.Is(err, client.ErrOutcomeUnknown) {
		s.history.rejected(m.contents)
		return
	}
	a.report(s, m, ack, err)
}

// fillWindow keeps several messages in flight until ctx ends, and does not wait for the last of them. results counts
// the messages that have no result yet. The caller may close the client afterwards.
func (a *app) fillWindow(ctx context.Context, c *client.Client, s *stream, mode string, results *sync.WaitGroup) {
	const windowMessages = 8
	p, err := c.Publisher(s.name, modeOptions[mode]...)
	if !a.must("create a publisher", err) {
		return
	}
	window := make(chan struct{}, windowMessages)
	for {
		m := a.newMessage(s, goAbilities)
		select {
		case window <- struct{}{}:
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return
		}
		s.history.sending(m.contents, mode == "at least once")
		results.Add(1)
		p.PublishBatchAsync(ctx, client.Records(m.payloads...), func(ack client.Ack, err error) {
			defer results.Done()
			<-window
			if !errors.Is(err, client.ErrClosed) {
				a.reportCancellable(s, m, ack, err)
			}
		}, m.options()...)
	}
}

// publishAndRestart imitates a producer that keeps crashing. It closes its client while a message is in flight, and
// then repeats its latest messages through a new client. Their IDs must keep them from being stored twice.
func publishAndRestart(a *app, s *stream) {
	const repeatedMessages = 5
	c := a.dial()
	defer func() { a.release(c) }()
	var latest []*message
	isAcked := make(map[*message]bool)
	try := func(ctx context.Context, m *message) (client.Ack, error) {
		return c.PublishBatch(ctx, s.name, client.Records(m.payloads...), asOptions[client.PublishOption](m.options())...)
	}
	send := func(m *message) {
		ack, err := try(a.ctx, m)
		if a.must("publish the ID "+m.id, err) && isAcked[m] {
			a.observe(s, position{ack.Shard, uint64(ack.Offset)}, m.contents[0]) // The audit finds a second position.
		} else {
			isAcked[m] = a.report(s, m, ack, err)
		}
	}
	a.publish(s, abilities{needsKey: true, delays: true}, func(m *message) {
		m.id = fmt.Sprint("restarting-", lastPayloadID.Add(1))
		if len(latest) == repeatedMessages {
			delete(isAcked, latest[0])
			latest = latest[1:]
		}
		latest = append(latest, m)
		if a.chance(0.95) {
			send(m)
			return
		}
		ctx, cancel := context.WithTimeout(a.ctx, a.upTo(2*time.Millisecond))
		defer cancel()
		_, _ = try(ctx, m) // A crash loses the result.
		a.release(c)
		c = a.dial()
		for _, m := range latest {
			send(m)
		}
	})
}

// withPublisher is like publish, with a Publisher that is flushed and closed at the end.
func (a *app) withPublisher(
	s *stream, can abilities, options []client.PublisherOption, send func(*client.Publisher, *message),
) {
	c := a.connect()
	p, err := c.Publisher(s.name, options...)
	if !a.must("create a publisher", err) {
		return
	}
	endBacklog := a.endBacklog
	a.endBacklog = func() {
		a.check(a.ctx, "flush the backlog", p.Flush(a.ctx))
		endBacklog()
	}
	a.publish(s, can, func(m *message) { send(p, m) })
	a.check(a.ctx, "close the publisher", p.Close(a.ctx))
}

// publishConditionally publishes at the offset that it believes to be next, in competition with other publishers.
func publishConditionally(a *app) {
	s, c := a.durableStream(), a.connect()
	next := make(map[uint32]client.Offset)
	a.publish(s, abilities{batches: true, keys: true, headers: true}, func(m *message) {
		m.isBase64 = true
		shard := uint32(a.IntN(s.shardCount()))
		options := []client.PublishIfOption{client.ToShard(shard)}
		for _, option := range m.recordOptions() {
			options = append(options, option)
		}
		for range 2 { // The first attempt often only learns the next offset.
			offset, ok, err := c.PublishIf(a.ctx, s.name, next[shard], client.Records(m.payloads...), options...)
			if ok && offset != next[shard] {
				a.failf("a publish for offset %d of shard %d was stored at %d", next[shard], shard, offset)
			}
			if ok || err != nil {
				a.report(s, m, client.Ack{Shard: shard, Offset: offset, HasOffset: true}, err)
				next[shard] += client.Offset(len(m.payloads))
				return
			}
			next[shard] = offset
		}
		s.history.rejected(m.contents)
	})
}

// commitEvents commits events with changes of keyed state, and reads the state back.
func commitEvents(a *app) {
	s, c := a.stream(a.unusedName(entityStream)), a.connect()
	a.publish(s, abilities{maxBytes: a.frameBytes / 8}, func(m *message) {
		entity := fmt.Sprint("entity-", a.IntN(20))
		m.contents[0].attributes = contentOf(nil, false, []byte(entity), noHeaders).attributes
		change := client.StateChange{Key: fmt.Sprint("field-", a.IntN(3)), Delete: a.chance(0.1)}
		if !change.Delete {
			change.Value = newPayload(a.random, min(s.sizes.draw(a.random), a.frameBytes/8, largeRecordBytes))
		}
		ack, err := c.PublishEvent(a.ctx, s.name, client.Event{
			Entity: entity, Data: m.payloads[0], Changes: []client.StateChange{change},
		})
		if !a.report(s, m, ack, err) {
			return
		}
		state, err := c.StateGet(a.ctx, s.name, entity, change.Key)
		isCurrent := bytes.Equal(state.Value, change.Value) && (state.Value == nil) == change.Delete
		if a.check(a.ctx, "read keyed state", err) && !isCurrent {
			a.failf("%s of %s is %+v at version %d, after a commit of %+v at offset %d",
				change.Key, entity, digestOf(state.Value), state.Version, digestOf(change.Value), ack.Offset)
		}
	})
}

func noHeaders(func(string, []byte) bool) {}
