// Package affinity reports which CPUs the process may use, pins threads to CPUs, and sets the timer
// slack of the process.
//
//	AllowedCPUs            lists the usable CPUs           sched_getaffinity at process start
//	Pin                    pins the calling OS thread      sched_setaffinity
//	ReserveCPUs            moves all threads off the cores sched_setaffinity, GOMAXPROCS
//	RestrictProcess        moves all threads to given CPUs sched_setaffinity, GOMAXPROCS
//	StartCommand           starts a child on given CPUs    sched_setaffinity, waitid
//	RestartWithTimerSlack  sets the slack of all threads   prctl, execve
//
// Package core decides how many cores run and which CPUs they use.
//
// # Threading
//
// Every function may be called from any goroutine. Pin affects the OS thread that runs the call, so
// the caller must hold runtime.LockOSThread for as long as the pinning should last.
//
// # Invariants
//
//  1. The result of AllowedCPUs does not depend on the calling thread, because the mask is read before
//     main runs. The Go runtime starts new threads from unlocked threads, so pinning a locked
//     thread affects no other thread.
//  2. Pin changes nothing if it returns an error.
//
// # Limits
//
// CPU numbers must be below 65,536. The kernel supports at most 8,192 CPUs.
//
// # Decisions
//
// The affinity mask is read only once, during package initialization. sched_getaffinity reports the
// mask of a thread, and any thread of a Go process may be pinned later. A cpuset that changes while
// the process runs is therefore not noticed, but a pinned broker needs a restart in that case
// anyway.
//
// A broker benefits from more timer slack than the kernel's default of 50 us. Idle threads of the
// Go runtime sleep for 3 us before they steal work, and sysmon sleeps for 20 us while the process
// is busy. With 50 us of slack, both wake up during a publish and occupy the CPU that the next
// process needs. With 200 us, a single durable publish takes 237 us instead of 264 us, and the
// broker uses 5 to 25 % less CPU per record. A slack of 500 us gains nothing further (2 vCPUs of an
// AMD EPYC, 2026-11-30).
//
// Calling prctl in main is too late for the threads that already exist, and changing another
// thread's slack requires a capability. The process therefore re-executes itself before it opens
// anything.
package affinity
