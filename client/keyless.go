package client

import "felix/netio/wire"

// A compacted stream rejects a whole frame if one of its records has no key. Such records normally get their own
// frames; see canAppend. This file handles a stream that became compacted after the client had fetched its route.

// mayFailForMissingKeys reports whether the rejection e of f may concern only its publishes without a key, and
// whether the other publishes can be sent again. Without sequence numbers they cannot, because later frames with
// newer values of the same keys may already be stored.
func (f *publishFrame) mayFailForMissingKeys(e *Error) bool {
	return e.Code == wire.CodeInvalidRequest && f.hasKeyed && f.hasKeyless &&
		f.guarantee == exactlyOnce && !f.retries.maybeApplied
}

// separateKeyless splits f, which the broker has rejected, so that no frame has publishes both with and without a
// key. The caller must hold q.mu, and the queue must be inactive.
func (q *shardQueue) separateKeyless(f *publishFrame) {
	f.hasKeyed, f.hasKeyless = false, false // so that a second rejection is final
	for i := len(f.publishes) - 1; i > 0; i-- {
		if f.publishes[i].hasKey != f.publishes[i-1].hasKey {
			q.splitFrame(f, i)
		}
	}
}
