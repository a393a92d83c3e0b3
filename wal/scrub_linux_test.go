package wal

import (
	"bytes"
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestScrubberBypassesPageCache(t *testing.T) {
	dir := t.TempDir()
	content := bytes.Repeat([]byte("0123456789"), 30_000)
	if err := os.WriteFile(dir+"/segment", content, 0o600); err != nil {
		t.Fatal(err)
	}
	probe, err := os.OpenFile(dir+"/segment", os.O_RDONLY|unix.O_DIRECT, 0)
	if err != nil {
		t.Skipf("the file system has no direct I/O: %v", err)
	}
	probe.Close()
	c := scrubber{lane: &Lane{dir: dir, fs: OSFS{}, opts: Options{ScrubPause: func(int) time.Duration { return 0 }}}}
	f, err := c.openFile(&segment{name: "segment"})
	if err != nil {
		t.Fatal(err)
	}
	defer f.close()
	fd, _ := f.file.Fd()
	if flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFL, 0); err != nil || flags&unix.O_DIRECT == 0 {
		t.Errorf("the file has the flags %#x, error %v", flags, err)
	}
	got := make([]byte, 200_001)
	if _, err := f.ReadAt(got, 4099); err != nil || !bytes.Equal(got, content[4099:][:len(got)]) {
		t.Errorf("an unaligned read returned %.20q, error %v", got, err)
	}
}
