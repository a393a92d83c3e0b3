package logread

import (
	"slices"
	"sync/atomic"
	"time"

	"felix/core"
)

// A loopCollection is the state of Fetch.Collect. The loop that has called Collect owns the fields that are not atomic.
// The loops of the shards only read home and the tasks.
type loopCollection struct {
	home               core.ID
	onDone             core.Func // nil unless a collection is running
	timer              core.Timer
	minBytes           int
	isWaitOver         bool
	endWait            func(*core.Loop)
	nextRound, onRound core.Func

	runningCores atomic.Int32 // the tasks of the current round
	isWaiting    atomic.Bool  // the loop that clears it must start the next round
}

// Collect is like CollectOffCore for a fetch that belongs or is lent to the loop l. It does not block, and calls onDone
// on l later. It ends early if a part needs a goroutine; see IsInMemory. A fetch must always use the same loop.
func (f *Fetch) Collect(l *core.Loop, minBytes, maxBytes int, maxWait time.Duration, onDone core.Func) {
	c := &f.collection
	if c.endWait == nil {
		c.home = l.ID()
		c.endWait, c.nextRound, c.onRound = f.EndWait, f.startRound, f.onRoundFinished
	}
	f.lendBytes = maxBytes
	f.mayWait = minBytes > 0 && maxWait > 0
	c.minBytes, c.onDone, c.isWaitOver = minBytes, onDone, !f.mayWait
	l.Arm(&c.timer, maxWait, c.endWait)
	f.startRound(l)
}

// EndWait makes a running Collect finish without waiting for further records.
func (f *Fetch) EndWait(l *core.Loop) {
	f.collection.isWaitOver = true
	if f.collection.isWaiting.Swap(false) {
		f.startRound(l)
	}
}

// IsInMemory reports whether Collect has found no error and no record on disk. Otherwise its results are incomplete,
// and the caller must use CollectOffCore. If it returns true, FetchPart.ReadOffCore does not block, and the loop may
// call it.
func (f *Fetch) IsInMemory() bool {
	return !f.hasError() && !slices.ContainsFunc(f.parts, (*FetchPart).NeedsDiskRead)
}

// Close is like CloseOffCore on the loop l.
func (f *Fetch) Close(l *core.Loop) {
	f.ReleaseFrames()
	for _, c := range f.cores {
		if c.hasWaiters {
			l.Send(c.scheduler.cfg.Loop.ID(), core.Func(c.stopWaiting))
		}
	}
}

func (f *Fetch) startRound(l *core.Loop) {
	f.beginRound(f.collection.minBytes)
	f.collection.runningCores.Store(int32(len(f.cores)) + 1)
	for _, c := range f.cores {
		l.Send(c.scheduler.cfg.Loop.ID(), c)
	}
	f.collection.onCoreFinished(l)
}

func (c *loopCollection) onCoreFinished(l *core.Loop) {
	if c.runningCores.Add(-1) == 0 {
		l.Send(c.home, c.onRound)
	}
}

func (f *Fetch) onRoundFinished(l *core.Loop) {
	c := &f.collection
	if !c.isWaitOver && f.foundBytes.Load() < int64(c.minBytes) && f.IsInMemory() {
		f.ReleaseFrames()
		c.isWaiting.Store(true)
		f.resumeIfWoken(l) // A commit during the round has not seen the flag.
		return
	}
	l.Disarm(&c.timer)
	onDone := c.onDone
	c.onDone = nil
	onDone(l)
}

// resumeIfWoken starts the next round of a waiting Collect if a shard has woken the fetch. l is the caller's loop.
func (f *Fetch) resumeIfWoken(l *core.Loop) {
	if c := &f.collection; f.missingBytes.Load() <= 0 && c.isWaiting.Swap(false) {
		l.Send(c.home, c.nextRound)
	}
}
