package wire

import "felix/wal/record"

// The limits of one Transact request. A request at all of these limits fits into MaxFrameBytes.
const (
	// MaxTransactBytes limits the sum of the lengths of TransactBatch.Records.
	MaxTransactBytes = 8 << 20
	// MaxTransactParts limits the number of batches and acks together.
	MaxTransactParts = 1024
	// MaxTransactClaims limits the acknowledged records. It equals the most records that a consumer can hold.
	MaxTransactClaims = 10_000
)

// Transact atomically publishes batches and acknowledges claims. It needs NamedTransactions. A request
// with neither makes the outcome of its sequence number final, and asks for that outcome.
type Transact struct {
	// Producer is an earlier TransactResult.NewProducer, or empty. A producer runs one transaction at a time.
	Producer string
	// Sequence is positive, and increases with each transaction of the producer. A resend keeps it.
	Sequence  uint64
	Batches   []TransactBatch
	Acks      []TransactAck
	RequestID uint64
}

// A TransactBatch holds the records that a transaction publishes to one shard.
type TransactBatch struct {
	Scope
	Shard uint32
	// Shards and Routing are the layout by which the client chose Shard. Shards is 0 if it used none.
	Shards  uint32
	Routing record.Routing
	Count   uint32
	Records []byte // Count length-prefixed records, each of which starts with its attributes
}

// A TransactAck holds the claims that a transaction acknowledges in one shard of a consumer group.
type TransactAck struct {
	GroupScope
	Ranges []ClaimRange
}

// A ClaimRange names consecutive records of one delivery, like the same fields of a Settle.
type ClaimRange struct {
	DeliveryID  uint64
	From        record.Offset
	RecordCount uint32
}

func (m *Transact) MessageType() string { return TypeTransact }

func (m *Transact) encodeOrDecode(f *fieldCodec) {
	const minPartBytes = len(`{"tenant_id":"","namespace":"","stream":"","shard":0,"group":"","ranges":[]}`)
	f.optionalStringField("producer", &m.Producer)
	f.uintField("sequence", &m.Sequence)
	f.objectArrayField("batches", &m.Batches, minPartBytes, (*TransactBatch).encodeOrDecode)
	f.objectArrayField("acks", &m.Acks, minPartBytes, (*TransactAck).encodeOrDecode)
	f.uintField("request_id", &m.RequestID)
}

func (b *TransactBatch) encodeOrDecode(f *fieldCodec) {
	b.Scope.encodeOrDecode(f)
	f.uintField("shard", &b.Shard)
	f.uintField("shards", &b.Shards)
	f.routingField("routing", &b.Routing)
	f.recordArrayField("payloads", &b.Count, &b.Records)
}

func (a *TransactAck) encodeOrDecode(f *fieldCodec) {
	a.GroupScope.encodeOrDecode(f)
	f.objectArrayField("ranges", &a.Ranges, len(`{"delivery_id":0,"from":0,"count":0}`), (*ClaimRange).encodeOrDecode)
}

func (r *ClaimRange) encodeOrDecode(f *fieldCodec) {
	f.uintField("delivery_id", &r.DeliveryID)
	f.uintField("from", &r.From)
	f.uintField("count", &r.RecordCount)
}

// TransactResult is the response to Transact.
type TransactResult struct {
	IsCommitted bool
	// NewProducer is set if the request had no valid producer, and was therefore not executed.
	NewProducer string
	RequestID   uint64
}

func (m *TransactResult) MessageType() string { return TypeTransactResult }

func (m *TransactResult) encodeOrDecode(f *fieldCodec) {
	f.boolField("committed", &m.IsCommitted)
	f.optionalStringField("new_producer", &m.NewProducer)
	f.uintField("request_id", &m.RequestID)
}
