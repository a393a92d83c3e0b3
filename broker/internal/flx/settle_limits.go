package flx

import "felix/netio/wire"

// This file limits the work that settle frames cause. A range takes 29 bytes on the wire, but up to
// a task and about 600 bytes of memory until its shard has responded.

// maxSettleRecords limits the records that one settle frame may cover. It equals the most
// records that a consumer can hold.
const maxSettleRecords = maxConsumerRecords

// checkSettleBytes rejects a frame with too many ranges before it is parsed.
func (c *consumer) checkSettleBytes(bodyBytes int) *rejection {
	if bodyBytes > wire.SettleFrameBodyBytes(maxSettleRecords) {
		return c.tooManySettlesRejection()
	}
	return nil
}

func (c *consumer) tooManySettlesRejection() *rejection {
	return invalidRequest("group %s: one frame settles more than %d records; split it", c.group,
		maxSettleRecords)
}

// admit rejects a settle frame that covers too many records or ranges. Otherwise it reserves the
// frame's offset ranges from the connection's share until release is called.
func (s *settleBatch) admit(settles []wire.Settle) *rejection {
	c := s.consumer
	records := 0
	for i := range settles {
		m := &settles[i]
		if m.Op == wire.SettleDeadLetter && m.RecordCount != 1 {
			return invalidRequest("group %s: a dead-letter range names %d records; send one range per record",
				c.group, m.RecordCount)
		}
		records += int(m.RecordCount)
	}
	if records > maxSettleRecords {
		return c.tooManySettlesRejection()
	}
	if extra := int64(len(settles) - 1); extra > 0 {
		if !c.stream.shares.SettleRanges.TryReserve(extra) {
			return rejectf(wire.CodeOverloaded,
				"group %s: too many settles are pending; nothing was applied, try again", c.group)
		}
		s.reservedRanges += extra
	}
	s.recordCount += records
	return nil
}

// release returns the ranges that admit reserved. It is called once every shard has responded.
func (s *settleBatch) release() {
	if s.reservedRanges > 0 {
		s.consumer.stream.shares.SettleRanges.Release(s.reservedRanges)
	}
}
