package service

import (
	"time"

	"felix/wal/record"
)

// checkDeliveryTimes rejects a publish with a delivery time that is malformed or that cannot be honored. A
// time in the past is valid and has no effect. The same walk of the records sets p.Timestamps and p.HasNoDelays.
func (s *Service) checkDeliveryTimes(p *Publish) error {
	if !p.HasAttributes {
		return nil
	}
	timestamps, latestMicros, err := record.ScanTimes(p.Records)
	if err != nil {
		return errorf(KindInvalid, "%v", err)
	}
	p.Timestamps = timestamps
	p.HasNoDelays = latestMicros == 0
	if latestMicros == 0 {
		return nil
	}
	p.Compressed = nil // the shard looks for delivery times only in plain batches
	config := &p.Shard.Stream().Config
	latest := time.UnixMicro(latestMicros).UTC()
	delay := latest.Sub(s.config.Now())
	if delay > 0 && !config.Durable {
		return errorf(KindInvalid, "stream %s is in memory and has no consumer groups, so it cannot delay a "+
			"record; publish to a durable stream", config.Name)
	}
	if delay > record.MaxDelay {
		return errorf(KindInvalid, "the delivery time %s is more than 366 days ahead of the broker's clock; "+
			"choose an earlier time", latest.Format(time.RFC3339))
	}
	if maxAge := p.Shard.Retention().MaxAge; maxAge > 0 && delay >= maxAge {
		return errorf(KindInvalid, "the record is due in %v, but stream %s deletes records after %v; "+
			"shorten the delay or raise the stream's retention", delay.Round(time.Second), config.Name, maxAge)
	}
	return nil
}
