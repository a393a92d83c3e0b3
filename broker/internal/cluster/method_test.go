package cluster

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/shard/route"
)

type bulkResult struct {
	Number int `json:"number"`
	Bulk
}

var (
	unnamedMethod = Method[struct{}, string]{}
	numberMethod  = Method[int, bulkResult]{Name: "number", IsUrgent: func(n int) bool { return n == 1 }}

	testHandlers = []Handler{
		unnamedMethod.Handler(func(context.Context, struct{}) (string, error) { return "unnamed", nil }),
		Method[struct{}, string]{Name: "storage"}.Handler(func(context.Context, struct{}) (string, error) {
			return "storage", nil
		}),
		numberMethod.Handler(func(_ context.Context, n int) (bulkResult, error) {
			return bulkResult{n, Bulk{[]byte(" payload")}}, nil
		}),
	}
)

func TestMethodRequestFormat(t *testing.T) {
	for want, request := range map[string]rpcRequest{
		`{"query":{}}`:                         unnamedMethod.request(struct{}{}),
		`{"query":{"number":0}}`:               numberMethod.request(0),
		`{"query":{"number":1},"urgent":true}`: numberMethod.request(1),
	} {
		if got := string(mustEncodeJSON(request)); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestCallsOfOtherBuildsReachTheirHandlers(t *testing.T) {
	for query, want := range map[string]string{
		`{}`:                          `"unnamed"`,
		`{"storage":{}}`:              `"storage"`,
		`{"storage":null,"number":2}`: `{"number":2} payload`,
		`{"later":true,"number":3}`:   `{"number":3} payload`,
	} {
		result, payload, err := serveMethod(t.Context(), testHandlers, []byte(query))
		if got := fmt.Sprintf("%s%s", mustEncodeJSON(result), payload); got != want || err != nil {
			t.Errorf("%s: got %s (%v), want %s", query, got, err, want)
		}
	}
	_, _, err := serveMethod(t.Context(), testHandlers, []byte(`{"later":1}`))
	if !errors.Is(err, route.ErrUnknownMethod) {
		t.Errorf("an unknown method gives %v", err)
	}
	if _, _, err := serveMethod(t.Context(), testHandlers, []byte(`{"number":"a"}`)); err == nil {
		t.Error("an invalid argument was accepted")
	}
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
