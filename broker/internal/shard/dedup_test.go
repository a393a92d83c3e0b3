package shard

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard/derived"
	"felix/core"
	"felix/wal/record"
)

// withIDs returns a batch with one record for each word of ids. The word "-" stands for a record without an ID.
func withIDs(ids string) *Append {
	a := &Append{HasAttributes: true, HasIDs: true}
	for id := range strings.FieldsSeq(ids) {
		var headers record.Headers
		if id != "-" {
			headers = record.AppendID(nil, id)
		}
		a.Records = record.AppendWithAttributes(a.Records, "", false, headers, []byte("payload"))
		a.RecordCount++
	}
	return a
}

// offsetsOf returns the offset of each record of a completed batch, with a star for a duplicate, or the
// outcome of a failure.
func offsetsOf(a *Append) string {
	if a.Outcome != model.Appended && a.Outcome != model.Duplicate {
		return a.Outcome.String()
	}
	var words []string
	for i := range a.RecordCount {
		offset, isDuplicate := a.Duplicates.Locate(a.BaseOffset, i)
		words = append(words, fmt.Sprint(offset, map[bool]string{true: "*"}[isDuplicate]))
	}
	return strings.Join(words, " ")
}

// An idFixture is a broker with one shard and a wall clock that continues across restarts.
type idFixture struct {
	*broker
	shard      *Shard
	config     model.StreamConfig
	options    options
	disk       durable
	wallMicros atomic.Int64
}

func newIDFixture(t *testing.T, config model.StreamConfig, host HostConfig) *idFixture {
	f := &idFixture{config: config, disk: onSimulatedDisk()}
	f.wallMicros.Store(time.Now().UnixMicro())
	host.NowMicros = f.wallMicros.Load
	f.options.host = host
	f.broker = openBroker(t, f.options, f.disk)
	f.shard = f.stream(config).Shards()[0]
	return f
}

func (f *idFixture) crash() {
	f.disk = f.disk.crashImage()
	f.close()
	f.broker = openBroker(f.t, f.options, f.disk)
	f.shard = f.stream(f.config).Shards()[0]
}

// pass advances both clocks and waits for the periodic check. It requires synctest.
func (f *idFixture) pass(d time.Duration) {
	synctest.Wait()
	f.wallMicros.Add(d.Microseconds())
	f.advance(d)
	synctest.Wait()
}

func (f *idFixture) expect(ids, want string) {
	f.t.Helper()
	check(f.t, "result of "+ids, offsetsOf(f.publish(f.shard, withIDs(ids))), want)
}

func (f *idFixture) expectIdempotent(sequence uint64, ids, want string) {
	f.t.Helper()
	a := withIDs(ids)
	a.Idempotent, a.ProducerID, a.Sequence = true, 7, sequence
	check(f.t, "result of "+ids, offsetsOf(f.publish(f.shard, a)), want)
}

func TestMessageIDsExpireWithTheWindow(t *testing.T) {
	for _, isDurable := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			f := newIDFixture(t, model.StreamConfig{Name: "s", Durable: isDurable}, HostConfig{})
			f.expect("a b b - c a", "0 1 2 3 4 0*")
			f.pass(DefaultDedupWindow - time.Second)
			f.expect("d b b - a", "5 1* 2* 6 0*")
			f.wallMicros.Add((1000 * time.Hour).Microseconds())
			f.expect("a", "0*") // a step of the wall clock does not matter
			f.wallMicros.Add(-(1000 * time.Hour).Microseconds())
			f.pass(2 * time.Second)
			f.expect("a d", "7 5*") // a duplicate does not extend the window
			f.pass(DefaultDedupWindow + derived.MaxResendGrace + time.Second)
			f.on(f.shard, func(*core.Loop) {
				check(t, "table", f.shard.ids.Table, nil)
				check(t, "charged memory", f.shard.Charged, f.shard.measureUsage())
			})
		})
	}
}

func TestMessageIDsSurviveCrashes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newIDFixture(t, model.StreamConfig{Name: "s", Durable: true}, HostConfig{})
		f.expect("old", "0")
		f.pass(DefaultDedupWindow - 10*time.Second)
		for range 3 { // the first attempt, a resend, and a resend after a crash
			f.expectIdempotent(0, "a old - b b a", "1 0* 2 3 4 1*")
			f.expectIdempotent(1, "b b a", "3* 4* 1*") // stores nothing
			f.expectIdempotent(2, "c", "5")
			f.expectIdempotent(0, "a old - b b a", "1 0* 2 3 4 1*")
			f.crash()
		}
		f.pass(15 * time.Second)
		f.expectIdempotent(0, "a old - b b a", "1 0* 2 3 4 1*")
		f.pass(derived.MaxResendGrace)
		f.expectIdempotent(0, "a old - b b a", "sequence_expired")
		f.expect("old a", "6 1*")
		f.crash()
		f.expect("old", "6*")

		f.wallMicros.Add(time.Hour.Microseconds()) // downtime counts towards the window
		f.crash()
		f.expect("old", "7")
		f.pass(time.Hour)
		f.expect("-", "8")
		f.pass(time.Hour)
		f.close()
		f.crash()
		f.on(f.shard, func(*core.Loop) { check(t, "table of a shard without recent IDs", f.shard.ids.Table, nil) })
	})
}

// settledBelow is an Attachment that has finished with the records below an offset.
type settledBelow record.Offset

func (settledBelow) OnShardEvent(*core.Loop, Event) {}
func (settledBelow) Usage() Usage                   { return Usage{} }
func (o settledBelow) SettledOffset() record.Offset { return record.Offset(o) }

func TestRetentionKeepsRecordsWithMessageIDs(t *testing.T) {
	for _, retention := range []model.Retention{{MaxAge: time.Second}, {SettledGroups: "g"}} {
		synctest.Test(t, func(t *testing.T) {
			f := newIDFixture(t, model.StreamConfig{Name: "s", Durable: true, Retention: retention}, HostConfig{})
			f.expect("a b", "0 1")
			if retention.SettledGroups != "" {
				f.on(f.shard, func(*core.Loop) { f.shard.Attachments[GroupService] = settledBelow(2) })
			}
			f.pass(time.Minute)
			f.expect("a", "0*")
			f.on(f.shard, func(l *core.Loop) { check(t, "trim", f.shard.log.advanceStartOffset(l, 1, 0), nil) })
			f.expect("a b", "2 1*") // a deleted record has no ID
			f.pass(time.Hour)
			f.on(f.shard, func(*core.Loop) { check(t, "is trimmed", f.shard.log.startOffset >= 2, true) })
		})
	}
}

func TestDuplicateIDWaitsForOriginalCommit(t *testing.T) {
	f := newIDFixture(t, model.StreamConfig{Name: "s", Durable: true}, HostConfig{})
	done := make(completion, 2)
	original, duplicate := withIDs("a"), withIDs("a")
	f.on(f.shard, func(l *core.Loop) {
		original.Done, duplicate.Done = done, done
		f.shard.Append(l, original)
		f.shard.Append(l, duplicate)
		check(t, "responses before the commit", len(done), 0)
	})
	check(t, "first response", offsetsOf(<-done), "0")
	check(t, "second response", offsetsOf(<-done), "0*")
}

func TestMessageIDsAreRejectedAtTheMemoryLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newIDFixture(t, model.StreamConfig{Name: "s"}, HostConfig{Tenants: quota.NewTable(1 << 20)})
		batch := func(n int) *Append {
			var ids strings.Builder
			for i := range 500 {
				fmt.Fprint(&ids, " ", 500*n+i)
			}
			return f.publish(f.shard, withIDs(ids.String()))
		}
		full := 0
		for full < 100 && batch(full).Outcome == model.Appended {
			full++
		}
		check(t, "outcome at the limit", batch(full).Outcome, model.IDMemoryFull)
		for n := range full {
			check(t, "duplicates at the limit", batch(n).Duplicates.RecordCount(), 500)
		}
		f.pass(time.Hour)
		check(t, "stored after the expiry", batch(full).StoredRecordCount(), 500)
	})
}

func TestRejectedBatchLeavesNoMessageIDs(t *testing.T) {
	d := onSimulatedDisk()
	d.wal.MaxBatchBytes = 1000
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	check(t, "first batch", offsetsOf(b.publish(s, withIDs("a"))), "0")
	check(t, "oversized batch", b.publish(s, withIDs("b a c b"+strings.Repeat(" -", 200))).Outcome, model.TooLarge)
	check(t, "smaller batch", offsetsOf(b.publish(s, withIDs("c a b"))), "1 0* 2")
}
