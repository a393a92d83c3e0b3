// Package core provides the event loops that own the broker's state. A [Group] has one [Loop] per
// core, and each piece of state belongs to exactly one loop.
//
// Code runs on a loop as a [Task] (work that is sent to the loop), a [Poller] (work that the loop
// checks for on every pass) or a [Timer] callback. [Slots] limits the number of publishes in flight
// and queues the remaining publishes fairly. A [Watcher] receives the events of a
// descriptor (io.go).
//
// # Threading
//
// State that a loop's tasks, timers and pollers access belongs to that loop and needs no locks or
// atomics. A method without a suffix must be called on the loop. A method that ends in OffCore may
// be called from any goroutine that is not running a loop, and so may [NewGroup], [Group.Start] and
// [Group.Close]. With Config.CheckLoopOwnership, a call from the wrong goroutine panics.
//
//	other goroutines                    core 0                      core 1
//	PostOffCore --- inbox (MPSC) -----> pass ---- ring 0 -> 1 ----> pass
//	                                    pass <--- ring 1 -> 0 ----- pass
//
// A pass is one iteration of a loop. It processes, in order: descriptor events, the inbox, the inbound rings, tasks
// that the loop sent to itself, expired timers, pollers, and self-sent tasks again. It then pushes
// the tasks for other cores into their rings and wakes each destination at most once.
//
// A loop is in one of two states:
//
//	parked  -> running   Work has arrived. A compare-and-swap selects the goroutine that owns the loop.
//	running -> parked    No work is left, and the wake-up timer is set for the next deadline.
//
// The goroutine that wins the compare-and-swap either transfers ownership to the loop's own
// goroutine through a channel, or runs a few passes itself ([Loop.RunOffCore], [Loop.WakeInlineOffCore]).
// The owner checks for work once more after it has parked the loop. Producers therefore need to
// signal only a parked loop, which costs one wake-up per batch.
//
// The inbox has many producers, because every connection of a core posts to it. The ring from core
// i to core j has a single producer and a single consumer (SPSC): the owners of the two loops.
// Every transfer of ownership establishes a happens-before relationship.
//
// # Invariants
//
//  1. At most one goroutine owns a loop at a time.
//  2. Tasks that one goroutine posts run in the order of posting. Tasks that one core sends to
//     another core run in the order of sending.
//  3. An accepted task runs even if the group closes in the meantime. A task that was rejected with
//     [ErrClosed] never runs.
//  4. A loop always drains its inbound rings. When an outbound ring is full, the loop stops reading
//     only its inbox, and it parks if it has no other work. Two cores that fill each other's rings
//     therefore neither spin nor deadlock.
//  5. An idle loop runs no passes.
//  6. A timer never fires before its deadline, nor in the pass that armed it.
//  7. Outside Slots.Release, waiters exist only while no slot is free. Releasing k slots admits
//     min(k, waiting) waiters, in arrival order within each tenant.
//
// # Limits
//
//   - The inbox holds 1,024 tasks, and the loop may have dequeued another 1,024. Further producers
//     block and are served in arrival order.
//   - A ring holds 1,024 tasks, or 8,192/Cores with more than 8 cores. Further tasks wait in a queue
//     at the sender. That queue has no limit of its own, because each task belongs to a request that
//     was admitted under a limit. The loop stops reading its inbox while a ring is full or while more
//     than 65,536 self-sent tasks wait.
//   - A pass runs at most 256 tasks per source and 256 timers. The next pass starts immediately if
//     more are ready.
//   - An idle loop spins for Config.SpinDuration, at most 1 ms, and then parks. After
//     [Loop.ExpectInput], a pinned loop spins for at least 50 us.
//   - A goroutine that posts a task runs at most 4 passes.
//   - An unpinned loop with descriptors lets other goroutines run after 250 us.
//   - The number of slot waiters has no limit here, because each waiter holds reserved bytes.
//   - Tenants are served by deficit round robin with a quantum of 64 KiB. While two tenants both
//     wait, their admitted bytes differ by at most one quantum plus the largest frame, or plus twice
//     that frame if other tenants were waiting before.
//   - Close waits for tasks and pollers without a time limit. It discards armed timers.
//
// # Decisions
//
// The times below were measured on 2 vCPUs of an AMD EPYC on 2026-11-29.
//
//   - [Ring] replaces xsync.SPSCQueueOf because it transfers a batch with one index store and at most
//     two memory copies. In batches of 64, a task costs 1.1 ns instead of 20.6 ns (BenchmarkRing).
//   - The inbox takes no lock unless it is full, so a producer that loses its CPU delays only the later tasks of the
//     inbox. A channel locks, and xsync.MPMCQueueOf cannot block when it is full (BenchmarkInbox).
//   - A pinned loop releases its Go processor while it sleeps. Keeping it for 2 ms saved a tenth of the context
//     switches, but no CPU time (measured on 2027-01-01).
//   - A connection posts to its own core, which forwards the task to the core that owns the shard.
//     Each connection thus uses one inbox, and one loop orders its responses. The extra hop is almost
//     free for batches, but costs a single task two more wake-ups (BenchmarkHop).
//   - SpinDuration is 0 by default, because a spinning loop occupies a CPU that the producer may need. A round
//     trip to a pinned loop took 33 us without spinning and 101 us with it (BenchmarkWake).
//   - A goroutine that is about to block runs an idle loop itself (RunOffCore, WakeInlineOffCore). When the
//     Go runtime wakes a goroutine, it also wakes a second thread to look for more work. On a small
//     machine that thread competes with the client for a CPU, which adds 20 us to a single publish.
//     The difference disappears with GOMAXPROCS=1 (measured on 2026-12-17).
//   - There is one loop implementation. A pinned loop sleeps in epoll on its own thread. An unpinned
//     loop waits for its epoll instance in the Go runtime's network poller, so it occupies no thread.
//   - Timers use a binary heap. A core has only a few hundred timers, which does not justify the
//     periodic ticks of a timer wheel.
//   - A panic in a task is not recovered, because the task may have left its state half updated.
//
// Start reading at Loop.runPass in pass.go, then read park.go, ring.go and slots.go.
package core
