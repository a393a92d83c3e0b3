//go:build system

package admin

import (
	"io"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// The test connects as another user, after making the socket's file mode permissive.
func TestSocketRejectsOtherUsers(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("switching to another user requires root")
	}
	f := newFixture(t)
	socket := f.server.config.SocketPath
	for _, path := range []string{socket, filepath.Dir(socket), filepath.Dir(filepath.Dir(socket))} {
		if err := os.Chmod(path, 0o777); err != nil {
			t.Fatal(err)
		}
	}
	runtime.LockOSThread() // the raw system calls change only this thread's user
	defer runtime.UnlockOSThread()
	const unprivileged, same = 65534, ^uintptr(0)
	if _, _, err := unix.RawSyscall(unix.SYS_SETRESUID, same, unprivileged, same); err != 0 {
		t.Fatal(err)
	}
	c, err := net.Dial("unix", socket)
	if _, _, err := unix.RawSyscall(unix.SYS_SETRESUID, same, 0, same); err != 0 {
		panic(err)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	c.SetDeadline(time.Now().Add(testTimeout))
	io.WriteString(c, "GET /live HTTP/1.1\r\nHost: felix\r\n\r\n")
	if responseBody, err := io.ReadAll(c); len(responseBody) > 0 || os.IsTimeout(err) {
		t.Errorf("%q, %v", responseBody, err)
	}
}
