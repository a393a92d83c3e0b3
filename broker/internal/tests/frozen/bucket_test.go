package frozen

import (
	"path/filepath"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"felix/broker"
	"felix/broker/internal/objstore/storetest"
	"felix/client"
	"felix/netio/memnet"
)

// bucketDir is the directory of an archive that holds the objects of the store.
const bucketDir = "bucket"

func (f *fixture) hasBucket() bool { return f.notes.Version >= firstWithBucket }

// objectStoreConfig selects rare restore points, and an object for nearly every tiered record.
func (f *fixture) objectStoreConfig() broker.ObjectStoreConfig {
	if !f.hasBucket() {
		return broker.ObjectStoreConfig{}
	}
	return broker.ObjectStoreConfig{
		URL: f.store.URL(), BackupInterval: 10 * time.Minute, TierObjectBytes: 256, TierUploadAfter: time.Second,
	}
}

func (f *fixture) loadBucket() {
	if f.hasBucket() {
		for key, object := range readTree(f.t, filepath.Join(f.root, bucketDir)) {
			f.must(f.store.Put(f.ctx, key, object))
		}
	}
}

func (f *fixture) backUpToBucket() { f.request("POST /v1/bucket/backup", "{}") }

func (f *fixture) restoreFromBucket() {
	f.must(errorOf(broker.Restore(f.ctx, f.store.URL(), filepath.Join(f.root, "a"),
		broker.WithTakeOver(true), f.backupKeyOption())))
	f.notes.CA = "" // the bucket has no certificate authority
}

// writeTieredStream leaves a page, a trim inside a compressed batch, and both outcomes of a transaction in the store.
func writeTieredStream(s *tenant) {
	const stream = "tiered"
	s.create(stream, client.StreamOptions{Tiered: true, LocalMaxAge: time.Second, LocalMaxBytes: 1 << 20})
	s.must(errorOf(s.client.PublishBatch(s.ctx, stream, client.Records(batchOf(3)...),
		client.Compression(client.Snappy))))
	s.must(errorOf(s.client.PublishBatch(s.ctx, stream, client.Records(batchOf(34)...), client.Key("k"),
		client.Timestamp(producerTime))))
	c := s.kafka(kgo.TransactionalID("tiering"))
	defer c.Close()
	for _, decision := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
		s.must(c.BeginTransaction())
		s.must(c.ProduceSync(s.ctx, &kgo.Record{Topic: stream, Value: []byte(text(1000))}).FirstErr())
		s.must(c.EndTransaction(s.ctx, decision))
	}
	memnet.Advance(15 * time.Second)
	s.request("POST "+s.streams+"/tiered/trim", `{"before_offset": 1}`)
	before := s.store.Count(storetest.Get)
	s.noteRecords(stream, 37)
	s.equal("the records are read from the store", s.store.Count(storetest.Get)-before > 2*34, true)
}

// checkTieredStream checks that the original cluster still owns its prefix, and continues its backup.
func checkTieredStream(s *tenant) {
	if s.archive != backup {
		s.backUpToBucket()
	}
}
