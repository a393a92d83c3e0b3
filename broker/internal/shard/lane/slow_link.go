package lane

import (
	"time"

	"felix/replicate"
)

// This file keeps large entries from delaying other work; see "Slow links" in the package documentation.

const (
	// bypassPeriod is how long a core uses the bypass after it has sent a large message, or has learned that a slow
	// transfer makes progress. It exceeds two intervals of the node heartbeats, which carry that information.
	bypassPeriod = time.Second

	// largeBatchBytes is the size above which a batch is large. It is the default limit of a commit group.
	largeBatchBytes = 1 << 20
	// minLargeWindowBytes is the amount of uncommitted large batches up to which a lane always admits another.
	minLargeWindowBytes = 2 << 20
)

// CheckLinks updates the core's knowledge of slow links. In a cluster, it must be called before the lanes tick.
func (c *Core) CheckLinks() {
	t := c.TransfersOffCore()
	c.hasSlowLink = t != nil && t.CommitSilence(c.cluster.Self()) < bypassPeriod
}

// chooseChannel returns the channel for an outgoing Raft message.
func (ln *Lane) chooseChannel(m *replicate.Message) int {
	c := ln.core
	switch {
	case m.IsLarge():
		c.bypassUntil = c.loop.Now() + bypassPeriod
	case !m.ExtendsLog():
		if c.hasSlowLink || c.loop.Now() < c.bypassUntil {
			return replicate.ChannelBypass
		}
	case c.hasSlowLink && ln.replica.IsCheapToResend(m):
		return replicate.ChannelBypass
	}
	return replicate.ChannelConsensus
}

// A largeWindow limits the uncommitted large batches of a leader to the amount that it commits in about 0.4 s.
type largeWindow struct {
	uncommittedBytes int
	recentBytes      int // of committed large entries; decays to the amount of four ticks
}

func (w *largeWindow) isFull() bool {
	return w.uncommittedBytes > max(w.recentBytes/2, minLargeWindowBytes)
}

func (w *largeWindow) tick() { w.recentBytes -= w.recentBytes / 4 }

func (w *largeWindow) onCommitted(entryBytes int) {
	if entryBytes > largeBatchBytes {
		w.uncommittedBytes = max(w.uncommittedBytes-entryBytes, 0)
		w.recentBytes += entryBytes
	}
}

// Admits reports whether a client's batch with the given size may be appended now. If not, the caller must treat the
// lane as busy.
func (ln *Lane) Admits(batchBytes int) bool {
	return batchBytes <= largeBatchBytes || !ln.largeWindow.isFull()
}

// OnAdmitted records the append of a client's batch. storedBytes must not exceed its size in the log.
func (ln *Lane) OnAdmitted(storedBytes int) {
	if storedBytes > largeBatchBytes && ln.role == Leading {
		ln.largeWindow.uncommittedBytes += storedBytes
	}
}
