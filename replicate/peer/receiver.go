package peer

import (
	"encoding/binary"

	"felix/core"
	"felix/netio/loopread"
	"felix/netio/tcp"
	"felix/replicate"
)

const (
	// maxLoopFrameBytes limits a frame that an event loop reads and verifies. It covers a full commit group.
	maxLoopFrameBytes = 2 << 20
	// An event loop reads at most maxLoopFrames frames or about maxLoopReadBytes from one connection in a pass.
	maxLoopFrames, maxLoopReadBytes = 64, 256 << 10
)

// A LoopHost handles some frames of a Host on an event loop, which then reads their connection. The loops must
// outlive the Mesh.
type LoopHost interface {
	// LoopFor returns the loop that handles a frame, or nil if ReceiveOnLoop does not accept frames of its kind.
	LoopFor(frame []byte) *core.Loop
	// ReceiveOnLoop is like Receive, but never blocks. If it returns false, it has had no effect, and the frame is
	// passed to Receive.
	ReceiveOnLoop(l *core.Loop, from replicate.NodeID, frame []byte) bool
}

// A receiver reads the frames of an inbound connection, on its goroutine or on an event loop; see package loopread.
// Each frame is decrypted into its own memory, which the Host may keep.
type receiver struct {
	host     Host
	loopHost LoopHost // nil if only the goroutine reads
	from     replicate.NodeID
	conn     *tcp.Conn
	socket   loopread.Socket
	meter    transferMeter

	header     [frameHeaderBytes]byte
	frame      []byte // nil until the first read after the header
	filled     int    // the bytes of frame that have arrived, or of header while frame is nil
	isEnded    bool   // the connection has failed or has announced an oversized frame
	frameBytes uint32 // from the last complete header
}

// run passes frames to the Host until the connection ends. closedIdle is true if the dialler has ended it with an empty
// frame, so that no frame was lost. The error comes from the Host.
func (r *receiver) run() (closedIdle bool, err error) {
	for {
		for !r.hasFrame() {
			if r.isEnded {
				return false, nil
			}
			r.read(r.conn.Read, maxFrameBytes)
		}
		frame := r.takeFrame()
		if len(frame) == 0 {
			_, _ = r.conn.Write([]byte{0}) // without this confirmation, the dialler reports a failure
			return true, nil
		}
		more := r.read(r.conn.TryRead, frameHeaderBytes) > 0
		var loop *core.Loop
		if r.loopHost != nil {
			loop = r.loopHost.LoopFor(frame)
		}
		if err := r.host.Receive(r.from, frame, more); err != nil {
			return false, err
		}
		if loop != nil {
			r.socket.Lend(r.conn, loop, r)
		}
	}
}

// ReadOnce implements loopread.Reader.
func (r *receiver) ReadOnce(l *core.Loop) loopread.Result {
	for frames, bytes := 0, 0; frames < maxLoopFrames && bytes < maxLoopReadBytes; {
		switch {
		case r.isEnded || r.frameBytes > maxLoopFrameBytes:
			return loopread.ReturnToGoroutine
		case !r.hasFrame():
			n := r.read(r.conn.TryRead, maxLoopReadBytes)
			if n == 0 && !r.isEnded {
				return loopread.AwaitData
			}
			bytes += n
		case len(r.frame) > 0 && r.loopHost.ReceiveOnLoop(l, r.from, r.frame):
			r.takeFrame()
			frames++
		default:
			return loopread.ReturnToGoroutine
		}
	}
	return loopread.ReadAgain
}

func (r *receiver) hasFrame() bool { return r.frame != nil && r.filled == len(r.frame) }

func (r *receiver) takeFrame() []byte {
	frame := r.frame
	r.frame, r.filled, r.frameBytes = nil, 0, 0
	return frame
}

// read calls readFunc once, for the rest of the header or for up to maxBytes of the frame, and returns the bytes read.
func (r *receiver) read(readFunc func([]byte) (int, error), maxBytes int) int {
	if r.frameBytes == 0 {
		return r.readHeader(readFunc)
	}
	if r.frame == nil {
		r.frame, r.filled = make([]byte, r.frameBytes), 0
	}
	r.meter.beginWait()
	n, err := readFunc(r.frame[r.filled:min(r.filled+maxBytes, len(r.frame))])
	if n > 0 {
		r.meter.endWait()
	}
	r.filled += n
	r.isEnded = err != nil
	return n
}

func (r *receiver) readHeader(readFunc func([]byte) (int, error)) int {
	n, err := readFunc(r.header[r.filled:])
	r.filled += n
	if r.filled == frameHeaderBytes {
		r.frameBytes = binary.LittleEndian.Uint32(r.header[:])
		if r.frameBytes == 0 {
			r.frame, r.filled = []byte{}, 0
		}
	}
	r.isEnded = err != nil || r.frameBytes > maxFrameBytes
	return n
}
