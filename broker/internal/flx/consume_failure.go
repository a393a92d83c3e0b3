package flx

import (
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/core"
)

const (
	// maxFailureDelay limits the wait of onPollFailed, because a program may settle nothing until it has more records.
	maxFailureDelay      = 10 * time.Second
	failureCheckInterval = 50 * time.Millisecond
)

// onPollFailed ends the consumer. Prefetching reaches a lost object before the program does, and the client does not
// reconnect after that error. In that case the consumer may therefore first settle the records that it holds.
func (c *consumer) onPollFailed(l *core.Loop, sh *shard.Shard, h *queue.Header) {
	switch cause := groupRejection(sh, h); {
	case h.Outcome != model.TierLost:
		c.fail(cause)
	case !c.isFailing:
		c.isFailing = true
		c.failWhenSettled(l, cause, l.Now()+maxFailureDelay)
	}
}

func (c *consumer) failWhenSettled(l *core.Loop, cause *rejection, deadline time.Duration) {
	isSettled := c.deliveredRecords == c.finishedRecords && len(c.pendingSettles) == 0 && !c.claim.inFlight
	if isSettled || c.stopped || l.Now() >= deadline {
		c.fail(cause)
		return
	}
	l.Arm(new(core.Timer), failureCheckInterval, func(l *core.Loop) { c.failWhenSettled(l, cause, deadline) })
}
