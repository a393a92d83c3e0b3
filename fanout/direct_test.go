package fanout

import (
	"fmt"
	"testing"

	"felix/wal/record"
)

// Each subscription receives its frames in order. A subscription with a full queue ends and keeps
// its queued frames.
func TestDeliver(t *testing.T) {
	g := newTestLog(t, Limits{})
	p := NewFrameBuilder(g.slabs, nil, Limits{})
	all := make([]*Subscription, 3)
	for i := range all {
		all[i] = &Subscription{QueueFrames: 100}
		g.local.OpenSubscription(all[i], 7)
	}
	slow := all[2]
	slow.QueueFrames = 5
	const events = 40
	want := ""
	for i := range events {
		want += fmt.Sprintf("event %d;", i)
		p.AddEncoded(record.Offset(100+3*i), fmt.Appendf(nil, "event %d;", i), 10*i)
	}
	frames := p.TakeFrames()
	check(t, "frames", len(frames), events)
	for i, f := range frames {
		to := all
		if i%2 == 1 {
			to = all[1:] // the first subscription gets every second frame
		}
		g.local.Deliver(f, to)
	}
	g.local.WakeWriters()
	ReleaseAll(frames)

	read := func(s *Subscription) (text string) {
		frames := s.TakeFrames(nil, 1<<20)
		for left := frames; len(left) > 0; {
			b, n := Coalesce(left)
			text, left = text+string(b), left[n:]
		}
		ReleaseAll(frames)
		return text
	}
	check(t, "all events", read(all[1]), want)
	check(t, "every other event", len(read(all[0])), len(want)/2)
	check(t, "position", all[0].Stats().Position, 100+3*(events-2)+1)
	if _, ended := slow.Finished(); ended {
		t.Fatal("the slow one has ended before what was queued")
	}
	check(t, "events of the slow one", read(slow), "event 0;event 1;event 2;event 3;event 4;")
	reason, ended := slow.Finished()
	check(t, "ended", ended, true)
	check(t, "reason", reason, Lagged)
	check(t, "it goes on at", slow.Stats().Next, 100+3*5)
	check(t, "lagged", g.local.Counters.LaggedSubscriptions.Load(), 1)

	p.AddEncoded(900, []byte("left behind"), 0)
	frames = p.TakeFrames()
	g.local.Deliver(frames[0], all)
	ReleaseAll(frames)
	for _, s := range all {
		g.local.Unsubscribe(s)
	}
	check(t, "discarded", all[0].Stats().DiscardedAtUnsubscribe, 1)
	if reason, ended := all[0].Finished(); reason != Unsubscribed || !ended {
		t.Fatalf("%v %v", reason, ended)
	}
	g.close()
}
