package queue

import (
	"bytes"
	"fmt"
	"testing"

	"felix/broker/internal/cache"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// groupCounter is a Completer that counts responses.
type groupCounter struct{ n int }

func (a *groupCounter) OnGroupResponse(_ *core.Loop, r Request) {
	if poll, ok := r.(*Poll); ok {
		poll.Release()
	}
	a.n++
}

func (a *groupCounter) OnAppended(*core.Loop, *shard.Append) {}

// BenchmarkGroup publishes, delivers and individually settles records, with a given number in
// flight, and includes the completions.
func BenchmarkGroup(b *testing.B) {
	for _, mode := range []wal.Mode{wal.OnCommit, wal.Periodic} {
		for _, inFlight := range []int{1, 64, 1024} {
			b.Run(fmt.Sprintf("%s/inflight=%d", mode, inFlight), func(b *testing.B) {
				h, stream, pass := shardtest.IdleDurable(b, shard.HostConfig{Limits: fanout.Limits{RingBytes: 64 << 20}}, mode, 1)
				s, l := stream.Shards()[0], h.Loop()
				cache.Register(h)
				Register(h, Limits{})
				appended, done := &groupCounter{}, &groupCounter{}
				payload := bytes.Repeat(record.Append(nil, make([]byte, 256)), inFlight)
				acks := make([]Settle, inFlight)
				next := record.Offset(0)
				b.ReportAllocs()
				b.ResetTimer()
				for n := 0; n < b.N; n += inFlight {
					s.Append(l, &shard.Append{Records: payload, RecordCount: uint32(inFlight), Done: appended})
					pass(false)
					for s.Stats().Delivered < next+record.Offset(inFlight) {
						pass(true)
					}
					want := done.n + 1
					Submit(l, s, &Poll{Header: Header{Group: "g", Done: done}, MaxRecords: inFlight})
					if done.n != want {
						b.Fatal("a poll waits")
					}
					want += inFlight
					for i := range acks {
						acks[i] = Settle{Header: Header{Group: "g", Done: done}, Op: Ack, Offset: next}
						next++
						Submit(l, s, &acks[i])
					}
					pass(false)
					for done.n < want {
						pass(true)
					}
				}
			})
		}
	}
}
