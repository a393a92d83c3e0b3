package cache

import (
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/record"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A Broker is a shardtest.Broker with key-value state. The exported helpers also serve the external tests.
type Broker struct{ *shardtest.Broker }

func Open(t testing.TB, o shardtest.Options, d shardtest.Durable) *Broker {
	t.Helper()
	o.Setup = Register
	return &Broker{shardtest.Open(t, o, d)}
}

type Responses chan *Request

func (c Responses) OnCacheResponse(_ *core.Loop, r *Request) { c <- r }

// doCache submits r to a cache shard and waits for the response.
func (b *Broker) doCache(s *shard.Shard, r *Request) *Request {
	done := make(Responses, 1)
	r.Done = done
	if err := s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) { Submit(l, s, r) })); err != nil {
		b.T.Error(err)
		return r
	}
	return <-done
}

func (b *Broker) Get(s *shard.Shard, key string) *Request {
	return b.doCache(s, &Request{Op: GetValue, Key: []byte(key)})
}

func (b *Broker) Put(s *shard.Shard, key, value string, ttl time.Duration) record.Offset {
	r := b.doCache(s, &Request{Op: PutValue, Key: []byte(key), Value: []byte(value), TTL: ttl})
	shardtest.Check(b.T, "outcome of a put", r.Outcome, model.Succeeded)
	return r.CurrentVersion
}
