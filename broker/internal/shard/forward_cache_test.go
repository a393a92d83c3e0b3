package shard_test

import (
	"fmt"
	"reflect"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
)

type ignoreResponse struct{}

func (ignoreResponse) OnCacheResponse(*core.Loop, *cache.Request) {}

func TestForwardedCacheRequestFormat(t *testing.T) {
	want := cache.Request{
		Op: cache.AddCounter, Key: []byte("k"), Value: []byte("v"), TTL: time.Second, Condition: cache.IfVersion,
		Version: 21, Delta: -22, Idempotent: true, ProducerID: 23, Sequence: 24, MaxResultBytes: 25,
	}
	r := want
	r.Done = ignoreResponse{}
	r.CallerIdentity = []byte("caller")
	submit := func(l *core.Loop, s *shard.Shard) {
		cache.Submit(l, s, new(r))
		cache.Submit(l, s, &r)
	}
	shard.RoundTrip(t, "cache", submit, func(l *core.Loop, s *shard.Shard, request route.Inbound) {
		in := reflect.ValueOf(request).Elem().FieldByName("Request").Addr().Interface().(*cache.Request)
		want.Shard, want.Done, want.ForwardState = s, request.(cache.Completer), in.ForwardState
		if !reflect.DeepEqual(*in, want) {
			t.Errorf("decoded cache request %+v, want %+v", *in, want)
		}
		*in = cache.Request{
			Outcome: model.Succeeded, CurrentVersion: 41, ValueBytes: 42, Counter: -43, Found: true, Result: []byte("result"),
		}
		want.Done.OnCacheResponse(l, in)
	})
	got := fmt.Sprintln(r.Outcome, r.CurrentVersion, r.ValueBytes, r.Counter, r.Applied, r.Found, string(r.Result))
	shardtest.Check(t, "response", got, "succeeded 41 42 -43 false true result\n")
}
