package core

// runPass runs one iteration of the loop. The caller must own the loop.
func (l *Loop) runPass() {
	l.now = l.group.cfg.Now()
	if !l.measuringBusyTime {
		l.setBusy(true, l.now)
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
	l.timerSeqAtPassStart = l.timers.lastArmSequence
	probed := l.idleProbeRequested.Load()

	tasks := l.pollDescriptors()
	tasks += l.drainInbox()
	for i := range l.inboundRings {
		tasks += l.drainRing(&l.inboundRings[i])
	}
	tasks += l.drainSelfSentTasks()
	l.fireTimers()
	polled := 0
	for _, p := range l.pollers {
		polled += p.Poll(l)
	}
	tasks += l.drainSelfSentTasks()
	l.pollAgain = polled > 0
	sent := l.flushOutboundTasks()

	if tasks > 0 {
		l.taskCount += uint64(tasks)
		l.stats.tasks.Store(l.taskCount)
	}
	// Timers do not count as work here, because a periodic timer would prevent the group from
	// closing.
	l.workedSinceIdleProbe = l.workedSinceIdleProbe || tasks > 0 || polled > 0 || sent > 0
	if probed {
		l.idleProbeRequested.Store(false)
		l.group.idleProbeResponses <- !l.workedSinceIdleProbe && l.fullRingMask == 0 &&
			l.selfSentTasks.len() == 0 && l.inboxBatchIndex == len(l.inboxBatch)
		l.workedSinceIdleProbe = false
	}
}

// drainInbox runs up to maxTasksPerPass tasks from the inbox and returns their number. It runs none
// while an outbound ring is full, the backlog of self-sent tasks is too long, or skipInbox is set.
func (l *Loop) drainInbox() int {
	if l.fullRingMask != 0 || l.skipInbox || l.selfSentTasks.len() > maxSelfSentTasks {
		return 0
	}
	if l.inboxBatchIndex == len(l.inboxBatch) {
		if !l.inbox.hasTask() {
			return 0
		}
		l.inboxBatch, l.inboxBatchIndex = l.inbox.take(l.inboxBatch), 0
	}
	n := min(maxTasksPerPass, len(l.inboxBatch)-l.inboxBatchIndex)
	for i := range n {
		t := l.inboxBatch[l.inboxBatchIndex]
		l.inboxBatch[l.inboxBatchIndex] = nil
		l.inboxBatchIndex++
		t.Run(l)
		l.recordProgress(i)
	}
	return n
}

// drainRing runs up to maxTasksPerPass tasks from another core and returns their number. It frees
// their space in the ring before it runs them.
func (l *Loop) drainRing(in *inboundRing) int {
	n := in.ring.Drain(l.ringDrainBuf)
	if n == 0 {
		return 0
	}
	if in.producerWaiting.Load() && in.producerWaiting.Swap(false) {
		// The sender may have filled the ring again and not be parked yet. It must then run another pass, which sets
		// the flag again. Otherwise the next drain would not wake it.
		in.from.WakeOffCore()
	}
	for i := range n {
		t := l.ringDrainBuf[i]
		l.ringDrainBuf[i] = nil
		t.Run(l)
		l.recordProgress(i)
	}
	return n
}

// drainSelfSentTasks runs up to maxTasksPerPass self-sent tasks, including tasks that are sent while it
// runs.
func (l *Loop) drainSelfSentTasks() int {
	n := 0
	for ; n < maxTasksPerPass && l.selfSentTasks.len() > 0; n++ {
		t := l.selfSentTasks.items[l.selfSentTasks.head]
		l.selfSentTasks.removeFront(1)
		t.Run(l)
	}
	return n
}

// fireTimers runs up to maxTasksPerPass expired timers. It skips timers that were armed during this
// pass.
func (l *Loop) fireTimers() {
	for n := 0; n < maxTasksPerPass && len(l.timers.heap) > 0; n++ {
		t := l.timers.heap[0]
		if t.deadline > l.now || t.armSequence > l.timerSeqAtPassStart {
			break
		}
		f := t.callback
		l.timers.disarm(t)
		f(l)
	}
}

// flushOutboundTasks pushes the tasks for other cores into their rings, with one batch and at most one wake-up
// per destination. It returns the number of tasks pushed.
func (l *Loop) flushOutboundTasks() (sent int) {
	for j := range l.outboundRings {
		q := &l.outboundRings[j]
		if q.len() == 0 {
			continue
		}
		n := q.ring.Push(q.items[q.head:])
		if n > 0 {
			q.removeFront(n)
			sent += n
			l.group.loops[j].wakeIfParked()
		}
		if q.len() > 0 {
			l.fullRingMask |= 1 << j
			// The flag must be set before park checks the ring again. The consumer clears it after
			// draining.
			q.producerWaiting.Store(true)
		} else {
			l.fullRingMask &^= 1 << j
		}
	}
	return sent
}
