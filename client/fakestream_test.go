package client

import (
	"io"
	"os"
	"sync"
	"time"

	"felix/netio/sockets"
	"felix/netio/wire"
)

// A fakeIO is a publish stream without a network: it acknowledges every acked publish that is written, in order.
type fakeIO struct {
	gate sync.Mutex // tests hold it to block writes

	mu      sync.Mutex
	changed *sync.Cond
	out     []byte // unread responses
	in      []byte // incomplete frame
	ended   bool
	late    bool // a read deadline has passed
	muted   bool // responses are withheld
	writes  int
	frames  int
	next    Offset // offset of the next record
}

func newFakeIO() *fakeIO {
	f := &fakeIO{}
	f.changed = sync.NewCond(&f.mu)
	return f
}

func (f *fakeIO) Write(b []byte) (int, error) {
	f.gate.Lock()
	defer f.gate.Unlock()
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ended {
		return 0, io.ErrClosedPipe
	}
	f.writes++
	f.in = append(f.in, b...)
	rest := f.in
	for {
		h, body, after, ok, err := wire.SplitFrame(rest, wire.MaxFrameBytes)
		if err != nil {
			return 0, err
		}
		if !ok {
			break
		}
		rest = after
		if h.Flags.Has(wire.FlagPublishAcked) {
			id, _ := wire.PublishRequestID(body)
			f.out = wire.AppendAckOK(f.out, id, f.next, true)
		}
		if h.Flags != 0 {
			var p wire.Publish
			if err := p.Parse(h.Flags, body); err != nil {
				return 0, err
			}
			f.next += Offset(p.Count)
			f.frames++
		}
	}
	f.in = f.in[:copy(f.in, rest)]
	f.changed.Broadcast()
	return len(b), nil
}

func (f *fakeIO) Read(b []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for (len(f.out) == 0 || f.muted) && !f.ended && !f.late {
		f.changed.Wait()
	}
	if f.late {
		return 0, os.ErrDeadlineExceeded
	}
	if len(f.out) == 0 {
		return 0, io.EOF
	}
	n := copy(b, f.out)
	f.out = f.out[:copy(f.out, f.out[n:])]
	return n, nil
}

func (f *fakeIO) Close() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ended = true
	f.changed.Broadcast()
	return nil
}

func (f *fakeIO) abort() { f.Close() }

func (f *fakeIO) mute(muted bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.muted = muted
	f.changed.Broadcast()
}

func (f *fakeIO) SetReadDeadline(t time.Time) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.late = !t.IsZero()
	f.changed.Broadcast()
	return nil
}

// offline returns a client whose stream "orders" of 4 shards is served by fakeIOs, without connections.
func offline() (*Client, []*fakeIO) {
	c := newClient(defaultConfig(sockets.OS))
	t := c.getStreamState("default", "orders")
	t.route.Store(&route{shardCount: 4, maxRecordBytes: wire.MaxFrameBytes})
	var ios []*fakeIO
	for _, s := range c.entryBroker.publishHolders {
		io := newFakeIO()
		ios = append(ios, io)
		p := newPublishStream(&conn{client: c, publishWindow: 256}, newFrameStream(io, &c.chunkPool))
		c.spawn(p.run)
		s.stream.Store(p)
	}
	return c, ios
}
