package core

// pass runs one iteration of the loop. The caller must own the loop.
func (l *Loop) pass() {
	l.now = l.g.cfg.Now()
	if !l.working {
		l.setWorking(true, l.now)
	}
	l.passCount++
	l.stats.passes.Store(l.passCount)
	// Clear the flag before checking for work, so that a later wake-up sets it again and is not
	// lost.
	if l.wakeRequested.Load() {
		l.wakeRequested.Swap(false)
	}
	if l.wakeTimerFired.Load() {
		l.wakeTimerFired.Swap(false)
		l.wakeDeadline = 0
	}
	l.lastTimerSeq = l.timers.seq
	probed := l.probeRequested.Load()

	tasks := l.drainInbox()
	for i := range l.in {
		tasks += l.drainRing(&l.in[i])
	}
	tasks += l.drainSelf()
	fired := l.fireTimers()
	polled := 0
	for _, p := range l.pollers {
		polled += p.Poll(l)
	}
	tasks += l.drainSelf()
	l.pollAgain = polled > 0
	sent := l.flush()

	if tasks > 0 {
		l.taskCount += uint64(tasks)
		l.stats.tasks.Store(l.taskCount)
	}
	if tasks > 0 || polled > 0 || sent > 0 || fired > 0 {
		l.stats.lastProgress.Store(int64(l.now))
	}
	// Timers do not count as work here, because a periodic timer would prevent the group from
	// closing.
	l.workedSinceProbe = l.workedSinceProbe || tasks > 0 || polled > 0 || sent > 0
	if probed {
		l.probeRequested.Store(false)
		l.g.probeResponses <- !l.workedSinceProbe && l.blocked == 0 && l.self.len() == 0 && l.next == len(l.batch)
		l.workedSinceProbe = false
	}
}

// drainInbox runs up to maxTasksPerPass tasks from the inbox and returns their number. It runs none
// while an outbound ring is full, the backlog of self-sent tasks is too long, or skipInbox is set.
func (l *Loop) drainInbox() int {
	if l.blocked != 0 || l.skipInbox || l.self.len() > maxBacklog {
		return 0
	}
	if l.next == len(l.batch) {
		if l.inbox.length.Load() == 0 {
			return 0
		}
		l.batch, l.next = l.inbox.swap(l.batch), 0
	}
	n := min(maxTasksPerPass, len(l.batch)-l.next)
	for i := range n {
		t := l.batch[l.next]
		l.batch[l.next] = nil
		l.next++
		t.Run(l)
		l.recordProgress(i)
	}
	return n
}

// drainRing runs up to maxTasksPerPass tasks from another core and returns their number. It frees
// their space in the ring before it runs them.
func (l *Loop) drainRing(in *inbound) int {
	n := in.ring.Drain(l.scratch)
	if n == 0 {
		return 0
	}
	if in.full.Load() && in.full.Swap(false) {
		in.from.signal()
	}
	for i := range n {
		t := l.scratch[i]
		l.scratch[i] = nil
		t.Run(l)
		l.recordProgress(i)
	}
	return n
}

// drainSelf runs up to maxTasksPerPass self-sent tasks, including tasks that are sent while it
// runs.
func (l *Loop) drainSelf() int {
	n := 0
	for ; n < maxTasksPerPass && l.self.len() > 0; n++ {
		t := l.self.items[l.self.head]
		l.self.drop(1)
		t.Run(l)
	}
	return n
}

// fireTimers runs up to maxTasksPerPass expired timers. It skips timers that were armed during this
// pass.
func (l *Loop) fireTimers() int {
	n := 0
	for ; n < maxTasksPerPass && len(l.timers.heap) > 0; n++ {
		t := l.timers.heap[0]
		if t.deadline > l.now || t.seq > l.lastTimerSeq {
			break
		}
		f := t.callback
		l.timers.disarm(t)
		f(l)
	}
	return n
}

// flush pushes the tasks for other cores into their rings, with one batch and at most one wake-up
// per destination. It returns the number of tasks pushed.
func (l *Loop) flush() (sent int) {
	for j := range l.out {
		q := &l.out[j]
		if q.len() == 0 {
			continue
		}
		n := q.ring.Push(q.items[q.head:])
		if n > 0 {
			q.drop(n)
			sent += n
			l.g.loops[j].signal()
		}
		if q.len() > 0 {
			l.blocked |= 1 << j
			// The flag must be set before park checks the ring again. The consumer clears it after
			// draining.
			q.full.Store(true)
		} else {
			l.blocked &^= 1 << j
		}
	}
	return sent
}
