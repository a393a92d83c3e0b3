package core

import (
	"fmt"
	"runtime"
	"sync/atomic"
)

// ownerGoroutine records which goroutine is running a loop. It is used only with Config.CheckLoopOwnership.
type ownerGoroutine struct{ id atomic.Uint64 } // 0 while no pass is running

// goroutineID parses the ID of the calling goroutine from its stack trace header, such as
// "goroutine 18 [". The runtime has no API for the ID. A call takes about 1 us, so only tests use
// it.
func goroutineID() uint64 {
	var buf [64]byte
	b := buf[:runtime.Stack(buf[:], false)]
	var id uint64
	for _, c := range b[len("goroutine "):] {
		if c < '0' || c > '9' {
			break
		}
		id = id*10 + uint64(c-'0')
	}
	return id
}

// AssertOwner panics if Config.CheckLoopOwnership is set and the caller is not running a pass of this loop.
func (l *Loop) AssertOwner() {
	if !l.group.cfg.CheckLoopOwnership {
		return
	}
	me, own := goroutineID(), l.owner.id.Load()
	if me != own {
		panic(fmt.Sprintf("BUG: core: state of core %d used by goroutine %d; its owner is %d (0: none)", l.id, me, own))
	}
}

// assertOffCore panics if Config.CheckLoopOwnership is set and the caller is running a pass of any loop in
// the group. A loop that blocks on another loop can deadlock.
func (l *Loop) assertOffCore() {
	if !l.group.cfg.CheckLoopOwnership {
		return
	}
	me := goroutineID()
	for _, other := range l.group.loops {
		if other.owner.id.Load() == me {
			panic(fmt.Sprintf("BUG: core: loop %d makes an off-core call to loop %d: loops use Send", other.id, l.id))
		}
	}
}
