package wal

import (
	"io"
	"os"

	"golang.org/x/sys/unix"
)

func (f *osFile) Writev(bufs [][]byte, off int64) error {
	// pwritev may write fewer bytes than requested. It accepts at most IOV_MAX buffers, and a lane
	// passes at most three.
	fd := int(f.File.Fd())
	for {
		n, err := unix.Pwritev(fd, bufs, off)
		if err == unix.EINTR {
			continue
		}
		if err != nil {
			return &os.PathError{Op: "pwritev", Path: f.Name(), Err: err}
		}
		off += int64(n)
		left := 0
		for _, b := range bufs {
			left += len(b)
		}
		if n == left {
			return nil
		}
		if n == 0 {
			return &os.PathError{Op: "pwritev", Path: f.Name(), Err: io.ErrShortWrite}
		}
		bufs = skipBytes(bufs, n)
	}
}
