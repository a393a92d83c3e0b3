// Package core runs the broker's state: a Group of cores, each a Loop that owns its state alone.
//
// It owns the loops, the ways into them, timers, and the Slots that bound what is on its way. What runs on a loop comes in
// through three interfaces: Task (work that crosses to a loop), Agent (work found by looking), and Admittee
// (told that a slot is there). It knows nothing of publishes, sockets or disks.
//
// # Threading
//
// Everything a loop's tasks, timers and agents touch belongs to that loop: no locks, no atomics. Methods
// without a suffix are called on the loop; methods ending in OffCore from any goroutine that is not a loop.
// With Config.CheckOwner (tests) a call from the wrong place panics. NewGroup, Start, Close and StatsOffCore
// are for other goroutines, too.
//
//	session goroutines                  core 0                        core 1
//	PostOffCore ---- inbox (many to one) --> pass ---- ring 0 -> 1 ----> pass
//	                                         pass <--- ring 1 -> 0 ----- pass
//
//	pass:  inbox | rings | own tasks | timers | agents | own tasks | push what was sent, signal once
//
//	parked  -> running   work is there; by compare-and-swap, so one winner owns the loop
//	running -> parked    nothing is left and the alarm is set for the next deadline; then look again
//
// The winner wakes the loop's goroutine by a token (a channel of capacity 1), or with RunOffCore or LendOffCore runs the
// loop itself for a few passes. Since the owner looks again after it has parked, posters signal only a parked loop: one
// signal per batch.
//
// The inbox is many to one, hence not SPSC: every session of a core posts to it, and a goroutine per
// session between them and the loop would cost the wake-up that batching saves. A ring i -> j is SPSC: whoever
// owns loop i pushes, whoever owns loop j drains, and ownership moves only with a happens-before edge.
//
// # Invariants
//
//  1. At most one goroutine owns a loop.
//  2. Tasks of one poster run in the order of its posts; tasks from one core to another in the order of Send.
//  3. What was accepted runs, also when the group closes meanwhile; what was refused (ErrClosed) never does.
//  4. Rings are always drained. A loop whose own ring is full stops taking from its inbox, never from its
//     rings, and parks if nothing else is left: no spin, and two cores that fill each other's rings go on.
//  5. An idle loop makes no passes.
//  6. A timer never fires in the pass that armed it, nor before its deadline on the group's clock.
//  7. Slots: outside Release waiters exist only while no slot is free. k slots freed admit min(k, waiting)
//     waiters, each tenant's oldest first. Admitted == FreedWhileWaiting.
//
// # Limits
//
//	inbox          1,024 tasks posted, as many in the loop's hands   the poster waits, first come first served
//	ring           1,024 tasks (8,192/Cores above 8 cores)           the rest waits at the sender (invariant 4)
//	sender's rest  none here: each task belongs to a request that    the loop takes nothing from its inbox while a
//	               was admitted under a limit                        ring is full or 65,536 own tasks wait
//	pass           256 tasks per source, 256 timers                  the rest follows in the next pass, at once
//	spin           Config.Spin, at most 1 ms                         parks
//	lent goroutine 4 passes                                          the loop's goroutine goes on
//	waiters        none here: each holds reserved bytes              -
//	tenants        deficit round robin, 64 KiB a turn: while two wait, from the moment they both do, their bytes
//	               differ by at most a quantum and the largest frame (twice the frame if others waited before)
//	Close          none: it waits for tasks and agents to come to rest. Armed timers are dropped
//
// # Decisions
//
// Figures are ns per task on 2 vCPUs of an AMD EPYC, 2026-11-29; the benchmark is named.
//
//   - Own Ring, not xsync.SPSCQueueOf: a batch is one index store and at most two copies. Between two goroutines a task
//     in a batch of 64 takes 1.1, there 20.6 (BenchmarkRing).
//   - The inbox is a slice under a short lock, swapped whole by the loop: 41, 38, 62 with 1, 8, 64 posters, about as a
//     channel or xsync.MPMCQueueOf, which has no way to wait when full (BenchmarkInbox).
//   - A session posts to its own core and that hands on to the owner's: one inbox for a session, and its answers in one
//     place. In batches the hop is nearly free; a lone task pays two more wake-ups (BenchmarkHop).
//   - Spin is 0 by default: a spinner holds a CPU that the poster needs where both are in use. Waking a pinned loop and
//     back took 33 k without and 101 k with it (BenchmarkWake).
//   - Whoever would only wait next runs an idle loop itself (RunOffCore, LendOffCore). To wake a goroutine, the Go runtime
//     wakes a second thread as well, in case there is more work, and on a small machine that one takes the CPU which the
//     client needs: a lone publish takes 20 us more. With GOMAXPROCS=1 the difference is gone (2026-12-17).
//   - Refused: a timer wheel (a few hundred timers per core do not pay for its ticks), recovering from panics in tasks
//     (state would be half changed).
//
// Start reading at Loop.pass in pass.go, then park.go, Ring and Slots.Release.
package core
