package queue

import (
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
)

// The second broker takes over the log of the first broker, and has received its last heartbeat. The clocks move only
// with the test, so the deadline is exact.
func TestClockErrorDoesNotProlongRetryDelay(t *testing.T) {
	const day = 24 * time.Hour
	for _, test := range []struct {
		name  string
		delay time.Duration
		// The errors of the wall clocks: of the old leader, of the new leader at its start, and at the takeover.
		oldError, startError, takeoverError time.Duration
	}{
		{"equal clocks", time.Hour, 0, 0, 0},
		{"long retry delay", 2 * day, 0, 0, 0},
		{"the wall clock was set back", time.Hour, 0, 0, -time.Minute},
		{"the new leader's clock was behind", time.Second, 0, -time.Hour, 0},
		{"the new leader's clock is ahead", 2 * day, 0, 365 * day, 365 * day},
		{"the old leader's clock was ahead", 2 * day, 365 * day, 0, 0},
	} {
		t.Run(test.name, func(t *testing.T) {
			d := shardtest.Durable{Dir: t.TempDir(), Streams: &shardtest.Catalog{}}
			now := time.Now().Add(day) // later than the lane's write times, which are a lower bound for the clock
			var wallMicros atomic.Int64
			open := func(table *clocks.Table, wall time.Time) (*broker, *shard.Shard) {
				wallMicros.Store(wall.UnixMicro())
				b := openBroker(t, shardtest.Options{Host: shard.HostConfig{Clocks: table, NowMicros: wallMicros.Load}}, d)
				return b, b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
			}
			b, s := open(clocks.NewTable(1, nil), now.Add(test.oldError))
			startUptime := b.Group.NowOffCore()
			b.Fill(s, 0, 1)
			must(b.T, s, &Admin{Op: Configure, Config: queuestate.Config{RetryDelays: []time.Duration{test.delay}}})
			shardtest.Check(t, "first attempt", b.poll(s, 1), "0/1")
			must(b.T, s, &Settle{Op: Nack, Attempts: 1})
			elapsed := test.delay / 4
			b.advanceGroups(s, elapsed)
			table := clocks.NewTable(2, func() time.Duration { return startUptime })
			table.Observe(clocks.Reading{ProcessID: 1, UptimeMicros: b.Group.NowOffCore().Microseconds()})
			shardtest.Check(t, "close", b.Close(), nil)

			b, s = open(table, now.Add(elapsed+test.startError))
			b.On(s, func(l *core.Loop) {
				s.Changelog().NowMicros(l) // starts the host's clock
				wallMicros.Store(now.Add(elapsed + test.takeoverError).UnixMicro())
			})
			b.advanceGroups(s, time.Microsecond)
			b.On(s, func(l *core.Loop) { s.Changelog().ResumeAsLeader(l) })
			shardtest.Check(t, "after the takeover", b.poll(s, 1), "")
			// expireAfter does not depend on the resolution of timers.
			expireAfter := func(d time.Duration) {
				b.advanceGroups(s, d)
				b.On(s, func(l *core.Loop) { groupsOf(s).expireLeases(l) })
			}
			expireAfter(test.delay - elapsed - 2*time.Microsecond)
			shardtest.Check(t, "1 us before the end of the delay", b.poll(s, 1), "")
			expireAfter(time.Microsecond)
			shardtest.Check(t, "at the end of the delay", b.poll(s, 1), "0/2")
		})
	}
}
