package connection

import (
	"io"
	"testing"

	"felix/netio"
)

// A tricklingStream always has one more byte.
type tricklingStream struct{ netio.LoopReadable }

func (tricklingStream) TryRead([]byte) (int, error) { return 1, nil }

func TestLoopStopsReadingAfterAShortRead(t *testing.T) {
	r := &countingReader{LoopStream: tricklingStream{}}
	if n, err := io.ReadFull(r, make([]byte, 100)); n != 1 || err != ErrNoInput {
		t.Errorf("read %d bytes with the error %v, want 1 byte and errNoInput", n, err)
	}
}
