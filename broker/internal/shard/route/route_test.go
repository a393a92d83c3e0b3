package route

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/lane"
	"felix/core"
	"felix/core/golden"
	"felix/fanout"
	"felix/netio/memnet"
	"felix/replicate"
	"felix/wal/record"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A follower is a link whose loop the test drives. It is also the link's network and its only target.
type follower struct {
	Peers
	Target
	group    *core.Group
	loop     *core.Loop
	link     *Link
	order    Order
	sent     [][]byte
	finished []string
	downNode replicate.NodeID
}

func newFollower(t testing.TB) *follower {
	start := time.Now()
	group, err := core.NewGroup(core.Config{Cores: 1, Now: func() time.Duration { return time.Since(start) }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(group.Close)
	n := &follower{group: group, loop: group.Loop(0)}
	router := new(Router)
	router.JoinOffCore(n)
	n.link = router.NewLink(lane.NewFollower(lane.NewCore(n.loop, nil), nil, 7, 0), 0)
	n.link.SetLeader(Leader{Node: 1, Term: 1})
	return n
}

func (n *follower) ID() uint64          { return 9 }
func (n *follower) Link() *Link         { return n.link }
func (n *follower) Order() *Order       { return &n.order }
func (n *follower) ServedLocally() bool { return false }
func (n *follower) Closed() bool        { return false }
func (n *follower) Flush()              {}

func (n *follower) Send(to replicate.NodeID, _ int, head []byte, parts ...[]byte) bool {
	if to == n.downNode {
		return false
	}
	n.sent = append(n.sent, slices.Concat(head, slices.Concat(parts...)))
	return true
}

// An echo is an ordered request whose response repeats its text. It also serves as the Inbound.
type echo struct {
	ForwardState
	Reply
	text   string
	traits Traits
}

func (e *echo) Kind() Kind                                { return 1 }
func (e *echo) Traits(Target) Traits                      { return e.traits }
func (e *echo) AppendRequest(dst []byte, _ Target) []byte { return record.AppendBytes(dst, e.text) }
func (e *echo) AppendResponse(dst []byte) []byte          { return append(dst, e.text...) }
func (e *echo) ParseResponse(body []byte) bool            { return string(body) == e.text }
func (e *echo) Execute(*core.Loop, Target)                {}
func (e *echo) Submit(*core.Loop)                         {}

func (e *echo) Finish(_ *core.Loop, t Target, o model.Outcome) {
	n := t.(*follower)
	n.finished = append(n.finished, fmt.Sprintf("%.5s %v", e.text, e.FinalOutcome(o)))
}

func (n *follower) enqueue(text string, traits Traits) {
	Enqueue(n.loop, n, &echo{text: text, traits: traits}, false)
}

// dispatch returns the requests that the link sends, and checks the text, term and last move of each.
func (n *follower) dispatch(t *testing.T, want ...string) (requests []*echo) {
	t.Helper()
	n.sent = nil
	n.link.Dispatch(n.loop)
	var got []string
	for _, b := range n.sent {
		f := n.link.ReadRequestsOffCore(3, b[2:])
		for f.Next() {
			e := &echo{text: string(f.Bytes())}
			f.AddOrdered(e, &e.ForwardState, nil, model.Pending)
			requests = append(requests, e)
			got = append(got, fmt.Sprintf("%.5s %d %d", e.text, e.leaderTerm, e.senderLastMove))
		}
		if !f.Done() {
			t.Fatal("the link has sent an invalid frame")
		}
	}
	if !slices.Equal(got, want) {
		t.Fatalf("sent %q, want %q", got, want)
	}
	return requests
}

func (n *follower) respond(from replicate.NodeID, e *echo, o model.Outcome) {
	var f frame
	f.addResponse(&e.Reply, o)
	n.link.OnResponses(n.loop, from, f.bytes)
}

func (n *follower) checkFinished(t *testing.T, want ...string) {
	t.Helper()
	if !slices.Equal(n.finished, want) {
		t.Errorf("finished %q, want %q", n.finished, want)
	}
}

func TestNextLeaderGetsNothingWhileRequestsAreInFlight(t *testing.T) {
	n := newFollower(t)
	n.enqueue("a", Traits{})
	n.enqueue("b", Traits{})
	sent := n.dispatch(t, "a 1 0", "b 1 0")
	n.link.SetLeader(Leader{Node: 2, Term: 2})
	n.enqueue("c", Traits{})
	n.respond(1, sent[0], model.NotLeader)
	n.dispatch(t)
	n.respond(1, sent[1], model.NotLeader)
	n.dispatch(t, "a 2 0", "b 2 0", "c 2 0")
}

func TestResponseWithUnknownOutcomeIsIgnored(t *testing.T) {
	n := newFollower(t)
	n.enqueue("a", Traits{})
	sent := n.dispatch(t, "a 1 0")
	n.respond(1, sent[0], model.Outcome(model.NumOutcomes))
	n.checkFinished(t)
	n.respond(1, sent[0], model.Succeeded)
	n.checkFinished(t, "a succeeded")
}

func TestOnlySafeRequestsAreRepeatedAfterPeerLoss(t *testing.T) {
	n := newFollower(t)
	n.enqueue("write", Traits{})
	n.enqueue("once", Traits{IsIdempotent: true})
	n.enqueue("read", Traits{IsRead: true})
	abandoned := n.dispatch(t, "write 1 0", "once 1 0", "read 1 0")
	n.link.Abandon(n.loop, 1)
	sent := n.dispatch(t, "once 1 0", "read 1 0")
	n.respond(1, abandoned[1], model.Succeeded)
	n.respond(2, sent[0], model.Succeeded) // from the wrong node
	n.respond(1, sent[0], model.Overloaded)
	n.respond(1, sent[1], model.Overloaded)
	n.checkFinished(t, "write leader_lost", "once leader_lost", "read overloaded")
}

func TestMoveIsAnnouncedAfterRequestsInFlight(t *testing.T) {
	n := newFollower(t)
	n.enqueue("a", Traits{})
	sent := n.dispatch(t, "a 1 0")
	SettleMove(n.loop, n, func(*core.Loop) bool {
		n.order.AnnouncedMove = 5
		return true
	})
	n.enqueue("b", Traits{})
	n.dispatch(t)
	n.respond(1, sent[0], model.Moved)
	n.dispatch(t, "a 1 5", "b 1 5")
}

func TestLargeRequestsAndLongQueuesAreSplitIntoFrames(t *testing.T) {
	n := newFollower(t)
	n.enqueue(strings.Repeat("large", 1<<19+77), Traits{})
	want := []string{"large 1 0"}
	for range MaxFrameEntries + 1 {
		n.enqueue("a", Traits{})
		want = append(want, "a 1 0")
	}
	n.respond(1, n.dispatch(t, want...)[0], model.Succeeded)
	n.checkFinished(t, "large succeeded")
	if len(n.sent) != 3 {
		t.Errorf("sent %d frames, want 3", len(n.sent))
	}
}

type deletedTarget struct{ *follower }

func (deletedTarget) Deleted() bool     { return true }
func (deletedTarget) Successor() Target { return nil }
func (deletedTarget) Name() string      { return "orders" }

func TestCallDoesNotWaitForTheLeaderOfADeletedTarget(t *testing.T) {
	var m Method[int, int]
	if _, err := m.Call(t.Context(), deletedTarget{newFollower(t)}, 0); !errors.Is(err, fanout.ErrDeleted) {
		t.Errorf("got %v, want ErrDeleted", err)
	}
}

type waiterFunc func()

func (f waiterFunc) onResponse(*core.Loop, model.Outcome, []byte) { f() }

func TestFlushSendsWhatAFailedRequestAdds(t *testing.T) {
	n := newFollower(t)
	n.downNode = 1
	respond := func() {
		r := Reply{request: new(echo), link: n.link, key: inboundKey{from: 2}}
		r.Respond(n.loop, model.Succeeded)
	}
	respond()
	failing := flight{to: n.downNode, waiter: waiterFunc(respond)}
	n.link.startFlight(n.loop, &failing)
	n.link.frameFor(n.loop, FrameRequests, n.downNode).ids = []uint64{failing.id}
	n.link.router.Flush(n.loop)
	if len(n.sent) != 2 {
		t.Errorf("sent %d frames, want 2", len(n.sent))
	}
}

func TestResponsesWaitForTheirConnection(t *testing.T) {
	for _, tt := range []struct {
		responseBytes int
		outage        time.Duration
		wantFrames    int
	}{
		{1, time.Second, 3},
		{1, forwardTimeout + time.Second, 0},
		{maxUnsentBytes / 2, time.Second, 2},
	} {
		synctest.Test(t, func(t *testing.T) {
			n := newFollower(t)
			n.downNode = 2
			n.group.Start()
			runAndSleep := func(d time.Duration, task core.Func) {
				if err := n.loop.PostOffCore(task); err != nil {
					t.Fatal(err)
				}
				memnet.Advance(d)
			}
			runAndSleep(tt.outage, func(l *core.Loop) {
				for range 3 {
					r := Reply{request: &echo{text: strings.Repeat("x", tt.responseBytes)}, link: n.link, key: inboundKey{from: 2}}
					r.Respond(l, model.Succeeded)
					n.link.router.Flush(l)
				}
			})
			runAndSleep(2*resendInterval, func(*core.Loop) { n.downNode = 0 })
			if len(n.sent) != tt.wantFrames {
				t.Errorf("%+v: sent %d frames", tt, len(n.sent))
			}
		})
	}
}

// A wrappedError hides the message of its cause.
type wrappedError struct{ cause error }

func (e wrappedError) Error() string { return "message" }
func (e wrappedError) Unwrap() error { return e.cause }

func TestErrorsKeepTheirCodes(t *testing.T) {
	var all []byte
	transmit := func(cause error) error {
		result := slices.Concat(encodeError(wrappedError{cause})...)
		all = append(all, result...)
		return parseResult(result, new(any))
	}
	for _, cause := range []error{model.ErrNotLeader, ErrNoLeader, fanout.ErrDeleted} {
		if err := transmit(cause); !errors.Is(err, cause) || err.Error() != "message" {
			t.Errorf("%v arrives as %#v", cause, err)
		}
	}
	for _, cause := range []error{core.ErrClosed, context.Canceled} {
		if err := transmit(cause); err == nil || errors.Unwrap(err) != nil {
			t.Errorf("%v of another node arrives as %#v", cause, err)
		}
	}
	cursor := fanout.CursorError{Reason: record.CursorInFuture, Requested: 2, Available: 1}
	if got, ok := errors.AsType[*fanout.CursorError](transmit(&cursor)); !ok || *got != cursor {
		t.Errorf("%v arrives as %v", cursor, got)
	}
	golden.Hex(t, "testdata/errors.hex", all)
}

func FuzzResponses(f *testing.F) {
	f.Add([]byte{2, byte(model.Succeeded), 1, 'a'})
	f.Add(slices.Concat(encodeError(new(fanout.CursorError))...))
	f.Fuzz(func(t *testing.T, b []byte) {
		_ = parseResult(b, new(any))
		n := newFollower(t)
		n.enqueue("a", Traits{})
		n.link.Dispatch(n.loop)
		n.link.OnResponses(n.loop, 1, b)
	})
}

func TestLaterOutcomeDoesNotHideOtherResponses(t *testing.T) {
	n := newFollower(t)
	n.enqueue("a", Traits{})
	n.enqueue("b", Traits{})
	sent := n.dispatch(t, "a 1 0", "b 1 0")
	var f frame
	f.addResponse(&sent[1].Reply, model.Outcome(model.NumOutcomes))
	f.addResponse(&sent[0].Reply, model.Succeeded)
	n.link.OnResponses(n.loop, 1, f.bytes)
	n.checkFinished(t, "a succeeded")
}

func TestLaterCallFormats(t *testing.T) {
	var value struct{ Known int }
	err := parseResult(record.AppendBytes([]byte{codeSucceeded}, `{"later":1,"known":2}`), &value)
	if err != nil || value.Known != 2 {
		t.Errorf("an optional key gives %+v, %v", value, err)
	}
	if err := parseResult(record.AppendBytes([]byte{100}, "message"), &value); fmt.Sprint(err) != "message" {
		t.Errorf("an unknown code gives %v", err)
	}
}
