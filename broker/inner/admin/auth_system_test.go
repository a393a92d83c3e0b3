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

// TestSocketIsItsOwners connects as somebody else, to a socket that its mode would open.
func TestSocketIsItsOwners(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("only root can be somebody else")
	}
	f := newFixture(t)
	socket := f.server.config.SocketPath
	for _, path := range []string{socket, filepath.Dir(socket), filepath.Dir(filepath.Dir(socket))} {
		if err := os.Chmod(path, 0o777); err != nil {
			t.Fatal(err)
		}
	}
	runtime.LockOSThread() // the system calls change this thread alone
	defer runtime.UnlockOSThread()
	const nobody, same = 65534, ^uintptr(0)
	if _, _, err := unix.RawSyscall(unix.SYS_SETRESUID, same, nobody, same); err != 0 {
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
	c.SetDeadline(time.Now().Add(patience))
	io.WriteString(c, "GET /live HTTP/1.1\r\nHost: felix\r\n\r\n")
	if answer, err := io.ReadAll(c); len(answer) > 0 || os.IsTimeout(err) {
		t.Errorf("%q, %v", answer, err)
	}
}
