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

	"felix/broker/internal/base/model"
	"felix/core/golden"
	"felix/replicate"
)

type bulkResult struct {
	Number int `json:"number"`
	Bulk
}

var (
	numberMethod = Method[int, bulkResult]{Name: "number"}
	urgentMethod = Method[string, []byte]{Name: "urgent", IsUrgent: true}
	// blockedMethod and blockedLeaderMethod return when their context ends.
	blockedMethod       = Method[int, int]{Name: "blocked"}
	blockedLeaderMethod = Method[int, int]{Name: "blocked_leader"}
)

func block(ctx context.Context, _ int) (int, error) {
	<-ctx.Done()
	return 0, ctx.Err()
}

func init() {
	blockedLeaderMethod.Register(func(ctx context.Context, _ Target, q int) (int, error) { return block(ctx, q) })
}

type servedTarget struct{ Target }

func (servedTarget) ServedLocally() bool { return true }

// A pair has the connected endpoints of the nodes 0 and 1. It records the frames that they exchange.
type pair struct {
	nodes    [2]*Endpoint
	frames   [][]byte
	channels []int
	target   Target // the result of FindTarget
}

func newPair(t *testing.T) *pair {
	p, start := &pair{target: servedTarget{}}, time.Now()
	for self := range replicate.NodeID(2) {
		p.nodes[self] = NewEndpoint(t.Context(), EndpointConfig{
			Self: self,
			Handlers: []Handler{
				numberMethod.Handler(func(_ context.Context, n int) (bulkResult, error) {
					return bulkResult{n, Bulk{[]byte("payload")}}, nil
				}),
				urgentMethod.Handler(func(_ context.Context, text string) ([]byte, error) { return []byte(text), nil }),
				blockedMethod.Handler(block),
			},
			Send: func(to replicate.NodeID, channel int, head []byte, parts ...[]byte) bool {
				if int(to) >= len(p.nodes) {
					return false
				}
				frame := slices.Concat(head, slices.Concat(parts...))
				if t.Context().Err() == nil { // otherwise the blocked handlers respond concurrently
					p.frames = append(p.frames, frame)
					p.channels = append(p.channels, channel)
				}
				return p.nodes[to].Receive(self, frame) == nil
			},
			FindTarget: func(uint64) Target { return p.target },
			NodeName:   func(id replicate.NodeID) string { return fmt.Sprint(id) },
			Elapsed:    func() time.Duration { return time.Since(start) },
		})
		t.Cleanup(p.nodes[self].Wait)
	}
	return p
}

func TestCallsGiveTheSameResultOnEveryNode(t *testing.T) {
	p := newPair(t)
	for node := range replicate.NodeID(2) {
		r, err := numberMethod.CallNode(t.Context(), p.nodes[0], node, 7)
		if err != nil || r.Number != 7 || string(r.Payload) != "payload" {
			t.Errorf("node %d returns %+v, %v", node, r, err)
		}
		if raw, err := urgentMethod.CallNode(t.Context(), p.nodes[0], node, "raw"); err != nil || string(raw) != "raw" {
			t.Errorf("node %d returns %q, %v", node, raw, err)
		}
	}
	bulk, urgent := replicate.ChannelBulk, replicate.ChannelConsensus
	if want := []int{bulk, bulk, urgent, urgent}; !slices.Equal(p.channels, want) {
		t.Errorf("the frames use the channels %v, want %v", p.channels, want)
	}
	golden.Hex(t, "testdata/call_frame.hex", slices.Concat(p.frames...))
}

func TestInvalidCallsGiveClearErrors(t *testing.T) {
	p := newPair(t)
	later := Method[int, int]{Name: "later"}
	for node := range replicate.NodeID(2) {
		_, err := later.CallNode(t.Context(), p.nodes[0], node, 0)
		if !errors.Is(err, ErrUnknownMethod) || !strings.Contains(err.Error(), `"later"; upgrade`) {
			t.Errorf("an unknown method of node %d gives %v", node, err)
		}
	}
	mistyped := Method[string, int]{Name: numberMethod.Name}
	if _, err := mistyped.CallNode(t.Context(), p.nodes[0], 1, "a"); !strings.Contains(fmt.Sprint(err), "invalid arg") {
		t.Errorf("an invalid argument gives %v", err)
	}
	p.target = nil
	if _, err := blockedLeaderMethod.CallNode(t.Context(), p.nodes[0], 1, 0); !errors.Is(err, model.ErrNotLeader) {
		t.Errorf("an unknown target gives %v", err)
	}
	if _, err := numberMethod.CallNode(t.Context(), p.nodes[0], 2, 0); !errors.Is(err, errNotConnected) {
		t.Errorf("an unreachable node gives %v", err)
	}
	if err := p.nodes[0].Receive(1, []byte{FrameCall, 1}); err != ErrBadFrame {
		t.Errorf("a truncated frame gives %v", err)
	}
	p.nodes[1].inboundCount.Add(maxInboundCalls)
	if _, err := numberMethod.CallNode(t.Context(), p.nodes[0], 1, 0); fmt.Sprint(err) != "node 1: "+errBusy.Error() {
		t.Errorf("a call beyond the limit gives %v", err)
	}
}

func TestCallsTimeOutOnEveryNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPair(t)
		for node := range replicate.NodeID(2) {
			start := time.Now()
			if _, err := blockedMethod.CallNode(t.Context(), p.nodes[0], node, 0); err == nil {
				t.Errorf("node %d has returned a result", node)
			}
			if took := time.Since(start); took != CallTimeout {
				t.Errorf("the call to node %d took %v", node, took)
			}
		}
		synctest.Wait()
	})
}

func TestCallsEndWithTheirPeerOrItsLeadership(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e, target := newPair(t).nodes[0], newFollower(t)
		start := func(m *Method[int, int], target Target) chan error {
			done := make(chan error, 1)
			go func() {
				_, err := m.callRemote(t.Context(), e, target, 1, 0)
				done <- err
			}()
			synctest.Wait()
			return done
		}
		toNode, toLeader := start(&blockedMethod, nil), start(&blockedLeaderMethod, target)
		checkEnded := func(event string, want int) {
			synctest.Wait()
			if got := len(toNode) + len(toLeader); got != want {
				t.Fatalf("%d calls have ended after %s, want %d", got, event, want)
			}
		}
		e.AbandonFormerLeaders([]replicate.NodeID{1})
		checkEnded("the leader fell silent", 0)
		target.link.SetLeader(Leader{Node: 2, Term: 2})
		e.AbandonFormerLeaders([]replicate.NodeID{3})
		checkEnded("a change of leader", 0)
		e.AbandonFormerLeaders([]replicate.NodeID{1})
		checkEnded("a silent leader was replaced", 1)
		e.Abandon(1)
		checkEnded("the loss of the peer", 2)
		if a, b := <-toNode, <-toLeader; !errors.Is(a, errNoResponse) || !errors.Is(b, errNoResponse) {
			t.Errorf("the calls end with %v and %v", a, b)
		}
	})
}

func TestLongCallIsCanceledOnlyWhenPollingStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		calls := LongCalls[int, error]{Lease: time.Minute}
		calls.Open(t.Context())
		defer calls.Close()
		call, err := calls.Start(1, func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		})
		if err != nil {
			t.Fatal(err)
		}
		for range 2 * calls.Lease / PollWait {
			if _, hasEnded := calls.Find(1).Poll(t.Context()); hasEnded {
				t.Fatal("the call has ended")
			}
		}
		<-time.After(calls.Lease)
		if result, _ := call.Poll(t.Context()); result != context.Canceled || calls.Find(1) != nil {
			t.Errorf("the call has not been removed; its result is %v", result)
		}
	})
}
