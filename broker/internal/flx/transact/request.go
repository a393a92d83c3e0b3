package transact

import (
	"fmt"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
	"felix/wal/record"
)

// A Request is one attempt to commit a transaction. The caller sets the exported fields, adds the parts that it has
// authorized, and calls Admit and then Execute. It must also limit the number and the size of the parts. All errors
// are of the type *service.Error, unless a method states otherwise.
type Request struct {
	Coordinator *coordinator.Coordinator
	Session     *service.Session // must stay open until Execute returns
	Producer    string           // an earlier Result.NewProducer, or empty
	Sequence    uint64

	parts     []part
	indexes   map[txn.Participant]int // into parts
	publishes []*service.Publish      // of parts
}

// A part is the work of one participant. It has either a publish or claims.
type part struct {
	participant txn.Participant
	shard       *shard.Shard
	publish     *service.Publish
	claims      []queue.ClaimRange
}

func errorf(kind service.ErrorKind, format string, args ...any) *service.Error {
	return &service.Error{Kind: kind, Message: fmt.Sprintf(format, args...)}
}

func shardName(s *shard.Shard) string { return s.Stream().ShardName(s.Index()) }

// partFor returns the part of a participant, which it adds if necessary. The result is valid until the next call.
func (r *Request) partFor(s *shard.Shard, kind txn.Kind) (*part, error) {
	if config := &s.Stream().Config; !config.Durable {
		return nil, errorf(service.KindInvalid, "stream %s: %v", config.Name, txn.ErrInMemory)
	}
	participant := participant.Participant(s)
	participant.Kind = kind
	if r.indexes == nil {
		r.indexes = make(map[txn.Participant]int)
	}
	if _, exists := r.indexes[participant]; !exists {
		r.indexes[participant] = len(r.parts)
		r.parts = append(r.parts, part{participant: participant, shard: s})
	}
	return &r.parts[r.indexes[participant]], nil
}

// AddBatch adds count length-prefixed records with attributes. The caller must never modify records again.
func (r *Request) AddBatch(s *shard.Shard, records []byte, count uint32) error {
	p, err := r.partFor(s, txn.Records)
	switch {
	case err != nil:
		return err
	case count == 0:
		return errorf(service.KindInvalid, "the batch for %s is empty; omit it", shardName(s))
	case p.publish != nil:
		return errorf(service.KindInvalid, "the transaction has two batches for %s; merge them", shardName(s))
	}
	if err := record.CheckAttributes(records, 0); err != nil {
		return errorf(service.KindInvalid, "the batch for %s: %v", shardName(s), err)
	}
	p.publish = &service.Publish{WantsAck: true}
	p.publish.Shard = s
	p.publish.Records, p.publish.RecordCount = records, count
	p.publish.HasAttributes = true
	r.publishes = append(r.publishes, p.publish)
	return nil
}

// AddClaims adds the acknowledgement of a range of claims.
func (r *Request) AddClaims(s *shard.Shard, claims queue.ClaimRange) error {
	if claims.DeliveryID == 0 || claims.To <= claims.From {
		return errorf(service.KindInvalid, "group %s, %s: delivery %d cannot have the offsets from %d to below %d; "+
			"name the records of a delivery", claims.Group, shardName(s), claims.DeliveryID, claims.From, claims.To)
	}
	p, err := r.partFor(s, txn.Claims)
	if err != nil {
		return err
	}
	p.claims = append(p.claims, claims)
	return nil
}

// Admit applies the rules and quotas of ordinary publishes. It never blocks.
func (r *Request) Admit() error {
	if r.Sequence == 0 {
		return errorf(service.KindInvalid, "the transaction has the sequence number 0; start at 1")
	}
	if r.Producer == "" {
		return nil // Execute only issues a producer, and the quota is charged when the client repeats the request.
	}
	return r.Session.AdmitTransaction(r.publishes)
}

// WorkingBytes estimates the memory that Execute needs in addition to the records and the claims.
func (r *Request) WorkingBytes() int {
	const goroutineBytes, partBytes = 8 << 10, 2 << 10
	return (1+min(len(r.parts), maxConcurrentWrites))*goroutineBytes + len(r.parts)*partBytes
}
