package flx

import (
	"felix/broker/internal/shard"
	"felix/netio/wire"
)

// This file implements load shedding for Limits.ShedUnacked: it drops fire-and-forget publishes that
// would have to wait for memory.

// nextHeader returns the header of the next frame without consuming it. It blocks until the whole
// header is in fr.partialFrame.
func (fr *frameReader) nextHeader() (wire.Header, error) {
	for len(fr.partialFrame) < wire.HeaderBytes {
		var b [wire.HeaderBytes]byte
		n, err := fr.stream.recv.Read(b[:wire.HeaderBytes-len(fr.partialFrame)])
		fr.partialFrame = append(fr.partialFrame, b[:n]...)
		if err != nil && len(fr.partialFrame) < wire.HeaderBytes {
			return wire.Header{}, fr.translateReadError(err, len(fr.partialFrame))
		}
	}
	h, err := wire.ParseHeader(fr.partialFrame)
	if err != nil {
		return h, fr.rejectInvalidHeader(h, fr.partialFrame, err)
	}
	return h, nil
}

// shedPrefixBytes is how much of a dropped frame is parsed to attribute it to a stream. It covers
// three names of maximum length and a short key.
const shedPrefixBytes = 1 << 10

// shedNextFrame reads and discards the next frame if it is a fire-and-forget publish or a
// heartbeat, and reports whether it did. Other frames need a response, so they must wait for a
// chunk.
func (fr *frameReader) shedNextFrame() (shed bool, err error) {
	st := fr.stream
	h, err := fr.nextHeader()
	// a heartbeat must not wait for a chunk either
	if err == nil && fr.expectsHeartbeats && h.IsHeartbeat() {
		fr.partialFrame = append(fr.partialFrame[:0], fr.partialFrame[wire.HeaderBytes:]...)
		return true, nil
	}
	unacked := h.Flags.Kind() == wire.FramePublish && !h.Flags.Has(wire.FlagPublishAcked)
	if err != nil || !unacked || int64(h.Length) > int64(st.conn.server.service.Limits().FrameBytes) {
		return false, err
	}
	var buf [shedPrefixBytes]byte
	frame := wire.HeaderBytes + int(h.Length)
	carried := min(len(fr.partialFrame), frame)
	head := buf[:copy(buf[:], fr.partialFrame[:carried])]
	fr.partialFrame = append(fr.partialFrame[:0], fr.partialFrame[carried:]...)
	left := frame - carried
	for n := min(left, len(buf)-len(head)); n > 0; n = min(left, len(buf)-len(head)) {
		got, err := st.recv.Read(buf[len(head) : len(head)+n])
		head = buf[:len(head)+got]
		left -= got
		if err != nil && left > 0 {
			return false, fr.translateReadError(err, left)
		}
	}
	var target *shard.Stream
	p, ok := wire.ParsePublishPrefix(h.Flags, head[wire.HeaderBytes:])
	if ok {
		target, _ = st.session.Lookup(&publishRequirement, nil, p.Tenant, p.Namespace, p.Stream)
	}
	st.session.CountShedForMemory(target, p.Count)
	for left > 0 {
		got, err := st.recv.Read(buf[:min(left, len(buf))])
		left -= got
		if err != nil && left > 0 {
			return false, fr.translateReadError(err, left)
		}
	}
	return true, nil // if EOF came with the last byte, the next Read returns it again
}
