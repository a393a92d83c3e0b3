package core

import (
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

// An echoWatcher returns the bytes of a socket, one byte per call.
type echoWatcher struct {
	fd    int
	watch *Watch
}

func (e *echoWatcher) OnReady(l *Loop, _ Events) {
	l.AssertOwner()
	var b [1]byte
	if n, _ := unix.Read(e.fd, b[:]); n == 1 {
		unix.Write(e.fd, b[:])
		l.ExpectInput()
		e.watch.CallAgain()
	}
}

// A lost wake-up would leave a byte without its echo. The posted tasks make other goroutines compete
// for the loop.
func TestWatchersSeeEveryByte(t *testing.T) {
	eachMode(t, func(t *testing.T, cfg Config) {
		cfg.WatchesDescriptors, cfg.CheckLoopOwnership = true, true
		fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			t.Fatal(err)
		}
		client := os.NewFile(uintptr(fds[0]), "client")
		t.Cleanup(func() {
			client.Close()
			unix.Close(fds[1])
		})
		loop, echo := startGroup(t, cfg).Loop(0), &echoWatcher{fd: fds[1]}
		post(t, loop, func(l *Loop) {
			var err error
			if echo.watch, err = l.Watch(echo.fd, echo); err != nil {
				t.Error(err)
			}
		})
		for i := range 100 {
			sent := make([]byte, 1+i%3*20)
			if _, err := client.Write(sent); err != nil {
				t.Fatal(err)
			}
			if i%2 == 0 {
				loop.RunOffCore(Func(func(*Loop) {}))
			}
			for received := 0; received < len(sent); {
				n, err := client.Read(sent)
				if err != nil {
					t.Fatal(err)
				}
				received += n
			}
		}
	})
}
