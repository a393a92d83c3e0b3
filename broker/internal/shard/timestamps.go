package shard

import "felix/wal/record"

// prepareTimestamps returns the summary to store with records, which are the part of a that the shard is about to
// append. It also sets the timestamp type of the ring's next frame.
func (p *appender) prepareTimestamps(a *Append, records []byte) record.Timestamps {
	isLogAppendTime := p.shard.stream.settings.Load().LogAppendTime
	p.shard.ring.SetLogAppendTime(isLogAppendTime)
	switch {
	case isLogAppendTime:
		return record.Timestamps{IsLogAppendTime: true}
	case !a.HasAttributes:
		return record.Timestamps{UsesAppendTime: true}
	case a.Timestamps == record.Timestamps{}, a.Timestamps.UsesProducerTime && len(a.Duplicates) > 0:
		return record.TimestampsOf(records)
	}
	return a.Timestamps
}

// reportAppendTime sets a.LogAppendMillis for a batch that was stored with the summary t.
func (a *Append) reportAppendTime(t record.Timestamps, appendMicros int64) {
	if t.IsLogAppendTime {
		a.LogAppendMillis = appendMicros / 1000
	}
}

func (s readSource) ProbeRing(p *record.TimestampProbe) { s.ring.ProbeTimestamps(p) }
