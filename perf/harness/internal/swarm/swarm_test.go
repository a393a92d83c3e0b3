package swarm

import (
	"context"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"felix/client"
)

func records(payloads ...string) (contents []content) {
	for _, payload := range payloads {
		contents = append(contents, contentOf([]byte(payload), false, nil, noHeaders))
	}
	return contents
}

// newTestApp returns an application and a stream with one shard, which has acknowledged "a", "b" and "c".
func newTestApp(t *testing.T) (*app, *stream) {
	tr := &trial{temporaryErrors: make(map[string]int)}
	tr.ctx, tr.fail = context.WithCancelCause(t.Context())
	a := tr.newApp("test")
	s := &stream{name: "s", isDurable: true, history: newHistory(), firstMarkers: []uint64{3}}
	s.shards.Store(1)
	m := &message{contents: records("a", "b", "c")}
	s.history.sending(m.contents, false)
	a.stored(s, m, position{})
	return a, s
}

func TestChecksDetectViolations(t *testing.T) {
	at := func(offset uint64) position { return position{0, offset} }
	record := func(payload string) content { return records(payload)[0] }
	abc := records("a", "b", "c")
	subscribe := func(offsets ...uint64) func(*app, *stream) {
		return func(a *app, s *stream) {
			q := a.newSequence(s)
			for _, offset := range offsets {
				q.receive(at(offset), abc[offset])
			}
		}
	}
	consume := func(offsets ...uint64) func(*app, *stream) {
		return func(a *app, s *stream) {
			c := a.newCoverage(s)
			for _, offset := range offsets {
				c.receive(at(offset), abc[offset])
			}
		}
	}
	acknowledge := func(ack client.Ack) func(*app, *stream) {
		return func(a *app, s *stream) {
			a.driver = new(Driver)
			m := &message{contents: records("d")}
			s.history.sending(m.contents, false)
			a.report(s, m, ack, nil)
		}
	}
	publishInOrder := func(offsets ...client.Offset) func(*app, *stream) {
		return func(a *app, s *stream) {
			var acks []keyedAck
			for _, offset := range offsets {
				acks = append(acks, keyedAck{"key", client.Ack{Offset: offset, HasOffset: true}})
			}
			a.checkOrder(s, acks)
		}
	}
	for name, test := range map[string]struct {
		run     func(*app, *stream)
		stored  extent
		isValid bool
	}{
		"complete subscription": {subscribe(0, 1, 2), extent{0, 3}, true},
		"start after a trim":    {subscribe(1, 2), extent{1, 3}, true},
		"late start":            {subscribe(1, 2), extent{0, 3}, false},
		"unreported gap":        {subscribe(0, 2), extent{2, 3}, false},
		"repeated delivery":     {subscribe(0, 0), extent{0, 3}, false},
		"gap without deletion":  {func(a *app, s *stream) { a.newSequence(s).skipTo(at(2)) }, extent{1, 3}, false},
		"complete group":        {consume(2, 0, 0, 1), extent{0, 3}, true},
		"undelivered job":       {consume(0, 2), extent{0, 3}, false},
		"lost tail":             {func(*app, *stream) {}, extent{0, 2}, false},
		"swapped payload":       {func(a *app, s *stream) { a.observe(s, at(0), record("b")) }, extent{0, 3}, false},
		"invented payload":      {func(a *app, s *stream) { a.observe(s, at(3), record("d")) }, extent{0, 4}, false},
		"duplicate":             {func(a *app, s *stream) { a.observe(s, at(3), record("c")) }, extent{0, 4}, false},
		"empty instead of absent key": {func(a *app, s *stream) {
			a.observe(s, at(0), contentOf([]byte("a"), false, []byte{}, noHeaders))
		}, extent{0, 3}, false},
		"added header": {func(a *app, s *stream) {
			a.observe(s, at(0), contentOf([]byte("a"), false, nil, maps.All(map[string][]byte{"h": nil})))
		}, extent{0, 3}, false},
		"unknown outcome": {func(a *app, s *stream) {
			s.history.sending(records("d", "e"), false)
			a.observe(s, at(3), record("d"))
		}, extent{0, 4}, true},
		"stored after a rejection": {func(a *app, s *stream) {
			s.history.sending(records("d"), false)
			s.history.rejected(records("d"))
			a.observe(s, at(3), record("d"))
		}, extent{0, 4}, false},
		"stored after the rejection of a repeatable publish": {func(a *app, s *stream) {
			s.history.sending(records("d"), true)
			s.history.rejected(records("d"))
			a.observe(s, at(3), record("d"))
		}, extent{0, 4}, false},
		"stored repeatedly with permission": {func(a *app, s *stream) {
			s.history.sending(records("d"), true)
			a.observe(s, at(3), record("d"))
			a.observe(s, at(4), record("d"))
		}, extent{0, 5}, true},
		"stored twice after an unknown outcome": {func(a *app, s *stream) {
			s.history.sending(records("d"), false)
			a.observe(s, at(3), record("d"))
			a.observe(s, at(4), record("d"))
		}, extent{0, 5}, false},
		"delivered and lost": {func(a *app, s *stream) {
			s.history.sending(records("d"), false)
			a.observe(s, at(3), record("d"))
		}, extent{0, 3}, false},
		"everything lost":       {func(*app, *stream) {}, extent{0, 0}, false},
		"ack at the end":        {acknowledge(client.Ack{Offset: 3, HasOffset: true}), extent{0, 4}, true},
		"ack at a used offset":  {acknowledge(client.Ack{Offset: 2, HasOffset: true}), extent{0, 4}, false},
		"ack beyond the end":    {acknowledge(client.Ack{Offset: 1 << 60, HasOffset: true}), extent{0, 4}, false},
		"ack without an offset": {acknowledge(client.Ack{}), extent{0, 3}, false},
		"acks in order":         {publishInOrder(0, 1, 2), extent{0, 3}, true},
		"acks out of order":     {publishInOrder(0, 2, 1), extent{0, 3}, false},
		"gap in the log": {func(a *app, s *stream) {
			a.must("deletions", a.checkDeletions(s, []extent{{2, 3}}))
		}, extent{2, 3}, false},
		"lost record without a position": {func(_ *app, s *stream) {
			s.history.sending(records("d"), false)
			s.history.acknowledged(records("d"))
		}, extent{0, 3}, false},
	} {
		a, s := newTestApp(t)
		test.run(a, s)
		shards := []extent{test.stored}
		a.must("duplicates", s.history.checkDuplicates())
		a.must("losses", s.history.checkLosses(shards))
		for _, check := range s.audits {
			a.must("audit", check(shards))
		}
		if err := context.Cause(a.ctx); (err == nil) != test.isValid {
			t.Errorf("%s: the result is %v", name, err)
		}
	}
}

func TestTimeSearchCheckAcceptsOnlyTheExactResult(t *testing.T) {
	stored := []timedRecord{{0, 90}, {1, 10}, {2, 30}, {3, 20}, {4, 30}}
	for millis, want := range map[int64]timedRecord{10: {1, 10}, 20: {2, 30}, 31: {-1, -1}, largestTimestamp: {2, 30}} {
		for _, result := range append([]timedRecord{{-1, -1}, {2, 31}}, stored...) {
			search := timeSearch{millis: millis, result: result, startBefore: 1, startAfter: 1, knownEnd: 5}
			if err := search.check(stored); (err == nil) != (result == want) {
				t.Errorf("%+v: the result is %v", search, err)
			}
		}
	}
}

func TestSeedsUseAndOmitEveryFeature(t *testing.T) {
	const seeds = 200
	uses := make(map[string]int)
	for seed := range uint64(seeds) {
		for _, name := range (Choice{}).plan(seed).features {
			uses[name]++
		}
	}
	for _, f := range features {
		if uses[f.name] < seeds/20 || uses[f.name] > seeds*4/5 {
			t.Errorf("%d of %d seeds use %s", uses[f.name], seeds, f.name)
		}
	}
}

func TestFeaturesUseOnlyExistingSettings(t *testing.T) {
	reference, err := os.ReadFile("../../../../docs/reference/settings.md")
	if err != nil {
		t.Fatal(err)
	}
	used := maps.Clone(longRunSettings)
	for _, f := range features {
		if f.settings != nil {
			maps.Copy(used, f.settings(plan{}.random(f.name)))
		}
	}
	for key := range used {
		setting, _, _ := strings.Cut(key, ": ")
		if !strings.Contains(string(reference), "| `"+setting+"`") {
			t.Errorf("felixd has no setting %s", setting)
		}
	}
}

func TestShrinkFindsTheFeaturesThatFailTogether(t *testing.T) {
	culprits := []string{"mixed-sizes", "worker-pool"}
	failed := Choice{Required: culprits}.plan(1)
	fails := func(p plan) bool { return p.has(culprits[0]) && p.has(culprits[1]) }
	if got := shrink(failed, func() bool { return true }, fails); !slices.Equal(got.features, culprits) {
		t.Errorf("shrank %v to %v", failed, got)
	}
}

func TestThresholdsIncludeTheConstantsOfTheProduct(t *testing.T) {
	thresholds, err := findThresholds("../../../..")
	if err != nil {
		t.Fatal(err)
	}
	// These are wire.MaxPacketBytes and the size of a chunk of group records, which are not powers of two.
	for _, size := range []int{1452, 48 << 10} {
		if !slices.Contains(thresholds, size) {
			t.Errorf("%d is not among the thresholds %v", size, thresholds)
		}
	}
}
