package flx

import (
	"felix/broker/inner/shard"
	"felix/netio/wire"
)

// This file drops publishes without ack that would have to wait, where Limits.ShedUnacked says so.

// nextHeader returns the header of the frame that the stream goes on with. It waits until all of it has come, in the
// carry.
func (st *stream) nextHeader() (wire.Header, error) {
	for len(st.carry) < wire.HeaderBytes {
		var b [wire.HeaderBytes]byte
		n, err := st.recv.Read(b[:wire.HeaderBytes-len(st.carry)])
		st.carry = append(st.carry, b[:n]...)
		if err != nil && len(st.carry) < wire.HeaderBytes {
			return wire.Header{}, st.ended(err, len(st.carry))
		}
	}
	h, err := wire.ParseHeader(st.carry)
	if err != nil {
		return h, st.unreadable(h, st.carry, err)
	}
	return h, nil
}

// shedHeadBytes is how much of a dropped frame is parsed: enough for three names of the longest kind and a short key.
const shedHeadBytes = 1 << 10

// shedNext drops the next frame of a stream that gets no chunk for it, if it is a publish without ack; it is read off
// the stream without being kept. Others have to wait: each of them has an answer.
func (st *stream) shedNext() (shed bool, err error) {
	h, err := st.nextHeader()
	if err == nil && st.heartbeats && h.IsHeartbeat() { // it must not wait for a chunk either
		st.carry = append(st.carry[:0], st.carry[wire.HeaderBytes:]...)
		return true, nil
	}
	unacked := h.Flags.Kind() == wire.FramePublish && !h.Flags.Has(wire.FlagPublishAcked)
	if err != nil || !unacked || int64(h.Length) > int64(st.conn.server.limits.Load().FrameBytes) {
		return false, err
	}
	var buf [shedHeadBytes]byte
	frame := wire.HeaderBytes + int(h.Length)
	carried := min(len(st.carry), frame)
	head := buf[:copy(buf[:], st.carry[:carried])]
	st.carry = append(st.carry[:0], st.carry[carried:]...)
	left := frame - carried
	for n := min(left, len(buf)-len(head)); n > 0; n = min(left, len(buf)-len(head)) {
		got, err := st.recv.Read(buf[len(head) : len(head)+n])
		head, left = buf[:len(head)+got], left-got
		if err != nil && left > 0 {
			return false, st.ended(err, left)
		}
	}
	var target *shard.Stream
	p, ok := wire.PublishScope(h.Flags, head[wire.HeaderBytes:])
	if ok {
		target, _ = st.session.Lookup(&publishing, nil, p.Tenant, p.Namespace, p.Stream)
	}
	st.session.CountShedForMemory(target, p.Count)
	for left > 0 {
		got, err := st.recv.Read(buf[:min(left, len(buf))])
		if left -= got; err != nil && left > 0 {
			return false, st.ended(err, left)
		}
	}
	return true, nil // the next Read returns an end of the stream that came with the last byte
}
