package shard

import (
	"time"

	"felix/core"
)

// expireLeases takes up the time: claims that are over are owed, or become dead letters.
func (gs *consumerGroups) expireLeases(l *core.Loop) {
	if !gs.active() {
		return
	}
	gs.skipTrimmed(l)
	now, next := gs.nowMicros(l), int64(0)
	for _, g := range gs.Groups() {
		if at := g.Lapse(now); at != 0 && (next == 0 || at < next) {
			next = at
		}
	}
	gs.deadLetterExhausted(l)
	gs.compactDeadLetters(l)
	clear(gs.offered) // whoever has not taken it by now may be gone
	gs.serveAllPolls(l)
	if next != 0 {
		gs.scheduleExpiry(l, max(next, now+leaseCheckInterval.Microseconds()))
	}
}

// scheduleExpiry has the timer fire at a time of steadyMicros, or earlier; 0 is never.
func (gs *consumerGroups) scheduleExpiry(l *core.Loop, at int64) {
	if at == 0 || gs.expiryTimer.Armed() && gs.timerDueMicros <= at {
		return
	}
	gs.timerDueMicros = at
	l.Arm(&gs.expiryTimer, time.Duration(at-gs.nowMicros(l))*time.Microsecond, gs.onTimer)
}
