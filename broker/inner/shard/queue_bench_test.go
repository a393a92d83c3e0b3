package shard

import (
	"fmt"
	"testing"

	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// answers counts what is answered.
type answers struct{ n int }

func (a *answers) OnGroupResponse(_ *core.Loop, r *GroupRequest) {
	r.Release()
	a.n++
}

// BenchmarkGroup hands records out and settles them one by one, with so many in flight, through to the completion. Each is
// published, too.
func BenchmarkGroup(b *testing.B) {
	for _, mode := range []wal.Mode{wal.OnCommit, wal.Periodic} {
		for _, inFlight := range []int{1, 64, 1024} {
			b.Run(fmt.Sprintf("%s/inflight=%d", mode, inFlight), func(b *testing.B) {
				h, stream, pass := idleDurable(b, HostConfig{Limits: fanout.Limits{RingBytes: 64 << 20}}, mode, 1)
				s, l := stream.Shards[0], h.loop
				appended, done := &counter{}, &answers{}
				payload := recordsOf(inFlight, 256)
				acks := make([]GroupRequest, inFlight)
				next := record.Offset(0)
				b.ReportAllocs()
				b.ResetTimer()
				for n := 0; n < b.N; n += inFlight {
					s.Append(l, &Append{Records: payload, Count: uint32(inFlight), Done: appended})
					pass(false)
					for s.delivered < next+record.Offset(inFlight) {
						pass(true)
					}
					want := done.n + 1
					s.SubmitGroup(l, &GroupRequest{Group: "g", MaxRecords: inFlight, Done: done})
					if done.n != want {
						b.Fatal("a poll waits")
					}
					want += inFlight
					for i := range acks {
						acks[i] = GroupRequest{Op: GroupAck, Group: "g", Offset: next, Done: done}
						next++
						s.SubmitGroup(l, &acks[i])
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
