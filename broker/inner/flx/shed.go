package flx

import (
	"felix/broker/inner/shard"
	"felix/netio/wire"
)

// This file drops publishes without ack that would have to wait, where Limits.ShedUnacked says so.

// nextHeader returns the header of the frame that the stream goes on with. It waits until all of it has come, in the
// carry.
func (fr *frameReader) nextHeader() (wire.Header, error) {
	for len(fr.carry) < wire.HeaderBytes {
		var b [wire.HeaderBytes]byte
		n, err := fr.stream.recv.Read(b[:wire.HeaderBytes-len(fr.carry)])
		fr.carry = append(fr.carry, b[:n]...)
		if err != nil && len(fr.carry) < wire.HeaderBytes {
			return wire.Header{}, fr.translateReadError(err, len(fr.carry))
		}
	}
	h, err := wire.ParseHeader(fr.carry)
	if err != nil {
		return h, fr.rejectUnreadable(h, fr.carry, err)
	}
	return h, nil
}

// shedPrefixBytes is how much of a dropped frame is parsed: enough for three names of the longest kind and a short key.
const shedPrefixBytes = 1 << 10

// shedNextFrame drops the next frame of a stream that gets no chunk for it, if it is a publish without ack; it is read off
// the stream without being kept. Others have to wait: each of them has an answer.
func (fr *frameReader) shedNextFrame() (shed bool, err error) {
	st := fr.stream
	h, err := fr.nextHeader()
	if err == nil && fr.expectsHeartbeats && h.IsHeartbeat() { // it must not wait for a chunk either
		fr.carry = append(fr.carry[:0], fr.carry[wire.HeaderBytes:]...)
		return true, nil
	}
	unacked := h.Flags.Kind() == wire.FramePublish && !h.Flags.Has(wire.FlagPublishAcked)
	if err != nil || !unacked || int64(h.Length) > int64(st.conn.server.limits.Load().FrameBytes) {
		return false, err
	}
	var buf [shedPrefixBytes]byte
	frame := wire.HeaderBytes + int(h.Length)
	carried := min(len(fr.carry), frame)
	head := buf[:copy(buf[:], fr.carry[:carried])]
	fr.carry = append(fr.carry[:0], fr.carry[carried:]...)
	left := frame - carried
	for n := min(left, len(buf)-len(head)); n > 0; n = min(left, len(buf)-len(head)) {
		got, err := st.recv.Read(buf[len(head) : len(head)+n])
		head, left = buf[:len(head)+got], left-got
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
		if left -= got; err != nil && left > 0 {
			return false, fr.translateReadError(err, left)
		}
	}
	return true, nil // the next Read returns an end of the stream that came with the last byte
}
