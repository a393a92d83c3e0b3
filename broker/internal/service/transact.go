package service

import (
	"context"

	"felix/wal/record"
)

// AdmitTransaction is like AdmitPublish for all batches of a transaction. It charges them to the publish quota
// together, because the first batch could otherwise exhaust the quota in every attempt.
func (s *Session) AdmitTransaction(publishes []*Publish) error {
	if len(publishes) == 0 {
		return nil
	}
	bytes, records := 0, uint32(0)
	for _, p := range publishes {
		p.Publisher, p.CallerIdentity = s.Principal, s.EncodedIdentity()
		if err := s.service.checkPublish(s.Account, p); err != nil {
			return err
		}
		if p.HasIDs {
			return errorf(KindInvalid, "a record for %s has a message ID, which a transaction does not accept; "+
				"remove the header %s", shardName(p.Shard), record.IDHeader)
		}
		bytes += len(p.Records)
		records += p.RecordCount
	}
	return s.Rates.ChargePublish(s.Core, bytes, records)
}

// PublishAdmitted executes a publish that AdmitTransaction has accepted. It blocks and fails like Service.Publish,
// and is safe for concurrent use.
func (s *Session) PublishAdmitted(ctx context.Context, p *Publish) error {
	return s.service.publishAndWait(ctx, s.Account, &blockingPublish{Publish: *p, done: make(completionChan, 1)})
}
