package core

import (
	"slices"
	"sync"
	"sync/atomic"
	"testing"
)

// A message is a task with a sequence number that one core sends to another core.
type message struct {
	from ID
	n    int
	book *messageChecker
	hops int // remaining replies
}

// A messageChecker counts messages and checks their order for each pair of cores.
type messageChecker struct {
	t    *testing.T
	next [][]int // [to][from], each row owned by its core
	sent [][]int // [from][to], likewise
	left atomic.Int64
	done chan struct{}
}

func newMessageChecker(t *testing.T, cores, total int) *messageChecker {
	b := &messageChecker{t: t, next: make([][]int, cores), sent: make([][]int, cores), done: make(chan struct{})}
	for i := range cores {
		b.next[i], b.sent[i] = make([]int, cores), make([]int, cores)
	}
	b.left.Store(int64(total))
	return b
}

func (b *messageChecker) send(l *Loop, to ID, hops int) {
	n := b.sent[l.id][to]
	b.sent[l.id][to]++
	l.Send(to, &message{from: l.id, n: n, book: b, hops: hops})
}

func (m *message) Run(l *Loop) {
	b := m.book
	if want := b.next[l.id][m.from]; m.n != want {
		b.t.Errorf("core %d got %d from core %d, want %d", l.id, m.n, m.from, want)
	}
	b.next[l.id][m.from]++
	if m.hops > 0 {
		b.send(l, m.from, m.hops-1)
	}
	if b.left.Add(-1) == 0 {
		close(b.done)
	}
}

// Every core sends to every core, including itself, through very small rings and replies to each
// message. No message is lost or reordered, and the cores do not deadlock.
func TestAllToAllThroughFullRings(t *testing.T) {
	eachMode(t, func(t *testing.T, cfg Config) {
		cfg.inboxDepth, cfg.ringDepth = 4, 2
		cfg.CheckLoopOwnership = true
		g := startGroup(t, cfg)
		const posts, burst, hops = 20, 10, 3
		book := newMessageChecker(t, cfg.Cores, cfg.Cores*cfg.Cores*posts*burst*(hops+1))
		var wg sync.WaitGroup
		for _, l := range g.Loops() {
			wg.Go(func() {
				for range posts {
					post(t, l, func(l *Loop) {
						for range burst {
							for to := range cfg.Cores {
								book.send(l, ID(to), hops)
							}
						}
					})
				}
			})
		}
		wg.Wait()
		wait(t, book.done, "the last letter")
		for _, l := range g.Loops() {
			do(t, l, func(l *Loop) {
				for j := range l.outboundRings {
					if l.fullRingMask != 0 || l.outboundRings[j].len() != 0 {
						t.Errorf("core %d still holds %d tasks for core %d, blocked %b", l.id, l.outboundRings[j].len(), j, l.fullRingMask)
					}
				}
			})
		}
	})
}

// A sender can fill its ring again between two steps of the receiver, which drains the ring and then clears
// producerWaiting. The sender must not park in that state, because the next drain would not wake it.
func TestSenderDoesNotParkAfterItsFlagWasCleared(t *testing.T) {
	g := newGroup(t, Config{Cores: 2, ringDepth: 2})
	sender, receiver := g.Loop(0), g.Loop(1)
	const tasks = 5
	ran := 0
	for range tasks {
		sender.Send(receiver.id, Func(func(*Loop) { ran++ }))
	}
	sender.runPass()
	receiver.runPass()
	// Pushing directly leaves the flag clear, as if the receiver had cleared it after the sender's pass.
	q := &sender.outboundRings[receiver.id]
	q.removeFront(q.ring.Push(q.items[q.head:]))
	if sender.park() {
		t.Fatal("the sender parked although its ring is full and its flag is clear")
	}
	g.Start()
	g.Close()
	if ran != tasks {
		t.Errorf("%d of %d tasks ran", ran, tasks)
	}
}

// While the ring to a busy core is full, a loop stops reading its inbox but keeps draining its
// rings. It parks instead of spinning and resumes when the ring has space.
func TestFullRingStopsInbox(t *testing.T) {
	g := startGroup(t, Config{Cores: 3, ringDepth: 2, inboxDepth: 4})
	sender, busy, third := g.Loop(0), g.Loop(1), g.Loop(2)
	release := make(chan struct{})
	entered := make(chan struct{})
	post(t, busy, func(*Loop) { close(entered); <-release })
	wait(t, entered, "the busy core")

	var got []int // owned by busy
	do(t, sender, func(l *Loop) {
		for i := range 10 {
			l.Send(busy.id, Func(func(*Loop) { got = append(got, i) }))
		}
	})
	idle(t, sender)
	ran := make(chan struct{})
	post(t, sender, func(*Loop) { close(ran) })
	for range 3 {
		if !sender.TryPostOffCore(Func(func(*Loop) {})) {
			t.Fatal("the inbox is not full yet")
		}
	}
	if sender.TryPostOffCore(Func(func(*Loop) {})) {
		t.Error("the inbox takes more than its depth")
	}
	// Inbound rings are still drained.
	through := make(chan struct{})
	post(t, third, func(l *Loop) {
		l.Send(sender.id, Func(func(l *Loop) {
			if l.fullRingMask == 0 {
				t.Error("not backlogged")
			}
			l.Send(third.id, Func(func(*Loop) { close(through) }))
		}))
	})
	wait(t, through, "the way there and back over rings")
	idle(t, sender)
	select {
	case <-ran:
		t.Error("the inbox was drained although a ring is full")
	default:
	}
	close(release)
	wait(t, ran, "the inbox")
	do(t, busy, func(*Loop) {})
	do(t, sender, func(l *Loop) {
		if l.fullRingMask != 0 {
			t.Error("still backlogged")
		}
	})
	eventually(t, "all ten in order", func() (all bool) {
		do(t, busy, func(*Loop) { all = slices.Equal(got, []int{0, 1, 2, 3, 4, 5, 6, 7, 8, 9}) })
		return all
	})
}

// A funcPoller adapts a function to the Poller interface.
type funcPoller struct{ work func(l *Loop) int }

func (a *funcPoller) Poll(l *Loop) int { return a.work(l) }

// A pass processes the inbox, rings, self-sent tasks, timers and pollers in that order. A self-sent
// task runs in the same pass.
func TestPassOrder(t *testing.T) {
	g := newGroup(t, Config{Cores: 2})
	l := g.Loop(0)
	type step struct {
		name string
		pass uint64
	}
	var steps []step
	note := func(name string) { steps = append(steps, step{name, l.passCount}) }
	task := func(name string) Task { return Func(func(*Loop) { note(name) }) }
	l.AddPoller(&funcPoller{func(*Loop) int { note("agent a"); l.Send(0, task("from agent")); return 0 }})
	l.AddPoller(&funcPoller{func(*Loop) int { note("agent b"); return 0 }})
	var tm Timer
	l.Arm(&tm, 0, func(*Loop) { note("timer") })
	post(t, l, func(l *Loop) { note("inbox"); l.Send(0, task("self")) })
	l.inboundRings[0].ring.Push([]Task{task("ring")})
	l.timerSeqAtPassStart = l.timers.lastArmSequence
	l.runPass() // the test owns a loop that has not started
	want := []string{"inbox", "ring", "self", "timer", "agent a", "agent b", "from agent"}
	for i, s := range steps {
		if len(steps) != len(want) || s.name != want[i] || s.pass != 1 {
			t.Fatalf("steps %v, want %v in pass 1", steps, want)
		}
	}
}

// A pass takes a limited number of tasks from each source, so that a flooded source cannot starve
// the others.
func TestPassIsBounded(t *testing.T) {
	g := newGroup(t, Config{Cores: 2, inboxDepth: 1024, ringDepth: 1024})
	l := g.Loop(0)
	inbox, ring, self := 0, 0, 0
	for range 1000 {
		post(t, l, func(*Loop) { inbox++ })
		l.inboundRings[0].ring.Push([]Task{Func(func(*Loop) { ring++ })})
	}
	var again Func
	again = func(l *Loop) { self++; l.Send(0, again) }
	l.Send(0, again)
	for pass := 1; pass <= 3; pass++ {
		l.runPass()
		if inbox != pass*maxTasksPerPass || ring != pass*maxTasksPerPass || self != 2*pass*maxTasksPerPass {
			t.Fatalf("after pass %d: %d from the inbox, %d from the ring, %d own", pass, inbox, ring, self)
		}
		if !l.hasWork() {
			t.Fatal("no further pass although work is left")
		}
	}
}

// A burst of completions, such as the end of every waiting poll, only delays new requests.
func TestBacklogStopsInbox(t *testing.T) {
	l := newGroup(t, Config{Cores: 1}).Loop(0)
	const burst = 1<<20 + 1
	ran, ranBeforePost := 0, -1
	task := Func(func(*Loop) { ran++ })
	for range burst {
		l.Send(0, task)
	}
	post(t, l, func(*Loop) { ranBeforePost = ran })
	for l.hasWork() {
		l.runPass()
	}
	if ran != burst || ranBeforePost < burst-maxSelfSentTasks {
		t.Errorf("%d of %d tasks ran, %d of them before the posted one", ran, burst, ranBeforePost)
	}
	if kept := cap(l.selfSentTasks.items); kept > maxSelfSentTasks {
		t.Errorf("the queue keeps memory for %d tasks", kept)
	}
}

// While an owner is parking, WakeInlineOffCore can run the loop and park it again. The first task stands for that call.
func TestOwnerReadsTheInboxAfterAnInlineWake(t *testing.T) {
	g := newGroup(t, Config{Cores: 2, inboxDepth: 1024, ringDepth: 1024})
	l := g.Loop(0)
	hasRun := false
	post(t, l, func(l *Loop) {
		l.skipInbox = true
		l.inbox.put(Func(func(*Loop) { hasRun = true }))
		l.inbox.put(Func(func(l *Loop) { l.WakeOffCore() })) // keeps the loop from parking
	})
	l.runPasses(2, false)
	if !hasRun {
		t.Error("the loop ignores its inbox")
	}
	l.skipInbox = false
}
