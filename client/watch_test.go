package client

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"felix/netio/wire"
	"felix/wal/record"
)

// A lagging watch resumes at its position. Changes that the broker no longer has are reported as a
// gap, followed by all values, also if the shard's offsets have restarted.
func TestWatchResumes(t *testing.T) { forEachTransportInBubble(t, testWatchResumes) }

func testWatchResumes(t *testing.T, b *fakeBroker) {
	serveRequests(b)
	put := func(key string, offset record.Offset) wire.Message {
		return &wire.CacheEvent{Key: key, Value: []byte{}, HasValue: true, Offset: offset}
	}
	lag := func(from record.Offset) wire.Message { return &wire.CacheWatchLagged{ResumeFrom: from} }
	watches := 0
	b.set(func() {
		b.onWatch = func(m *wire.CacheWatch) (wire.Message, []wire.Message) {
			script := []struct {
				from     record.Offset // 0: none
				retained bool
				response wire.Message
				events   []wire.Message
			}{
				{0, false, &wire.CacheWatchStarted{ResumeOffset: 10}, []wire.Message{put("a", 12), lag(14)}},
				{14, false, &wire.CacheWatchStarted{ResumeOffset: 14}, []wire.Message{put("b", 15), lag(16)}},
				{16, false, &wire.CacheWatchStarted{ResumeOffset: 50, Resnapshot: true}, []wire.Message{put("lost", 3)}},
				{0, true, &wire.CacheWatchStarted{ResumeOffset: 52, RetainedCount: 2, HasRetainedCount: true},
					[]wire.Message{put("b", 15), lag(51)}},
				{0, true, &wire.CacheWatchStarted{ResumeOffset: 53, RetainedCount: 1, HasRetainedCount: true},
					[]wire.Message{put("b", 15), put("c", 53), lag(54)}},
				{54, false, &wire.SubscribeCursorError{Reason: record.CursorInFuture, RequestedOffset: 54, AvailableOffset: 2}, nil},
				{0, true, &wire.CacheWatchStarted{ResumeOffset: 2, HasRetainedCount: true}, []wire.Message{put("d", 2)}},
			}
			step := script[watches]
			watches++
			if m.FromOffset != step.from || m.HasFromOffset != (step.from > 0) || m.Retained != step.retained {
				t.Errorf("watch %d: %+v", watches, m)
			}
			return step.response, step.events
		}
	})
	var seen []string
	for change, err := range b.dial(WithTuning(Tuning{Backoff: 1e6})).Cache("values").Watch(within(t), WatchOptions{}) {
		var gap *GapError
		switch {
		case errors.As(err, &gap):
			seen = append(seen, fmt.Sprintf("gap %d-%d", gap.From, gap.To))
		case err != nil:
			t.Fatal(err)
		case change.Synced:
			seen = append(seen, "synced")
		default:
			seen = append(seen, change.Key)
		}
		if change.Key == "d" {
			break
		}
	}
	if want := []string{"a", "b", "gap 16-52", "b", "gap 52-53", "b", "synced", "c", "gap 0-2", "synced", "d"}; !slices.Equal(seen, want) {
		t.Errorf("seen %q, want %q", seen, want)
	}
}

// A key that an interrupted attempt delivered may be deleted before the next attempt, which then
// omits it. The gap makes the reader discard its values.
func TestRetainedWatchReportsInterruptedInitialValues(t *testing.T) {
	forEachTransport(t, func(t *testing.T, b *fakeBroker) {
		serveRequests(b)
		attempts := 0
		b.set(func() {
			b.onWatch = func(*wire.CacheWatch) (wire.Message, []wire.Message) {
				attempts++
				if attempts > 1 {
					return &wire.CacheWatchStarted{ResumeOffset: 12, HasRetainedCount: true}, nil
				}
				started := &wire.CacheWatchStarted{ResumeOffset: 10, RetainedCount: 2, HasRetainedCount: true}
				return started, []wire.Message{
					&wire.CacheEvent{Key: "deleted", Value: []byte{}, HasValue: true, Offset: 1},
					&wire.SubscriptionEnded{},
				}
			}
		})
		values := b.dial(WithTuning(Tuning{Backoff: 1e6})).Cache("values")
		keys := map[string]bool{}
		for change, err := range values.Watch(within(t), WatchOptions{Retained: true}) {
			if errors.As(err, new(*GapError)) {
				clear(keys)
				continue
			}
			if err != nil {
				t.Fatal(err)
			}
			if change.Synced {
				break
			}
			keys[change.Key] = true
		}
		if len(keys) > 0 {
			t.Errorf("the reader still has the keys %v", keys)
		}
	})
}

// The second attempt repeats the values of the first. A gap must precede them even if the shard has
// not changed, because the reader would otherwise receive the same change twice.
func TestRetainedWatchReportsGapBeforeRepeatedValues(t *testing.T) {
	forEachTransport(t, func(t *testing.T, b *fakeBroker) {
		serveRequests(b)
		started := &wire.CacheWatchStarted{ResumeOffset: 10, RetainedCount: 2, HasRetainedCount: true}
		first := &wire.CacheEvent{Key: "first", Value: []byte{}, HasValue: true, Offset: 1}
		second := &wire.CacheEvent{Key: "second", Value: []byte{}, HasValue: true, Offset: 2}
		attempts := 0
		b.set(func() {
			b.onWatch = func(*wire.CacheWatch) (wire.Message, []wire.Message) {
				attempts++
				if attempts == 1 {
					return started, []wire.Message{first, &wire.SubscriptionEnded{}}
				}
				return started, []wire.Message{first, second}
			}
		})
		values := b.dial(WithTuning(Tuning{Backoff: 1e6})).Cache("values")
		var seen []string
		for change, err := range values.Watch(within(t), WatchOptions{Retained: true}) {
			if errors.As(err, new(*GapError)) {
				seen = append(seen, "gap")
				continue
			}
			if err != nil {
				t.Fatal(err)
			}
			if change.Synced {
				break
			}
			seen = append(seen, change.Key)
		}
		if want := []string{"first", "gap", "first", "second"}; !slices.Equal(seen, want) {
			t.Errorf("the watch delivered %q, want %q", seen, want)
		}
	})
}
