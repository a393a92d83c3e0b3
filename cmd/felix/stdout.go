package main

import (
	"io"
	"os"
	"sync"
)

// A stickyErrorWriter wraps standard output and remembers the first write error, so that the
// process can report the error even if a command ignored it. All later writes fail too, so that the
// output never has a gap. It is safe for concurrent use.
type stickyErrorWriter struct {
	w io.Writer

	mu  sync.Mutex
	err error // guarded by mu
}

func (c *stickyErrorWriter) Write(b []byte) (int, error) {
	if err := c.firstError(); err != nil || len(b) == 0 {
		return 0, err
	}
	n, err := c.w.Write(b)
	if err != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.err == nil {
			c.err = err
		}
	}
	return n, err
}

func (c *stickyErrorWriter) firstError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err
}

// underlyingFile returns the *os.File that underlies a standard stream, if there is such a file.
func underlyingFile(stream any) (*os.File, bool) {
	if checked, ok := stream.(*stickyErrorWriter); ok {
		stream = checked.w
	}
	f, ok := stream.(*os.File)
	return f, ok
}

// stdoutWriteError describes a failed write to standard output.
func stdoutWriteError(err error) *userError {
	return &userError{
		exitFailure, "standard output cannot be written", rootCause(err).Error(),
		"retry with a writable output; changes that the command has already made remain in effect",
	}
}
