package broker

import (
	"errors"
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/catalog"
	"felix/broker/rbac"
	"felix/core/compat"
)

func TestKafkaTransactionsNeedTheirClusterVersion(t *testing.T) {
	t.Parallel()
	const remedy = "felix cluster upgrade --finalize"
	f := newTestCluster(t)
	f.config("a").Kafka = KafkaConfig{Listen: f.host + ":0", Plaintext: true}
	f.config("a").build = &catalog.Build{Versions: compat.Range{Min: compat.First, Max: compat.First}}
	f.addNodes("a")
	f.stop("a")
	f.config("a").build = nil
	f.restart("a")
	b := f.brokers["a"]
	f.must(b.CreateStream(f.ctx, StreamConfig{Name: "t", Durable: true}))
	connect := func() *kgo.Client {
		c, err := kgo.NewClient(kgo.SeedBrokers(b.KafkaAddr().String()), kgo.TransactionalID("app"))
		f.must(err)
		t.Cleanup(c.Close)
		return c
	}
	early := connect()
	features := func() (hasTransactions bool, epoch int64) {
		response, err := kmsg.NewPtrApiVersionsRequest().RequestWith(f.ctx, early)
		f.must(err)
		matches := func(f kmsg.ApiVersionsResponseFinalizedFeature) bool { return f.Name == "transaction.version" }
		return slices.ContainsFunc(response.FinalizedFeatures, matches), response.FinalizedFeaturesEpoch
	}
	grant := func() error {
		rule := rbac.Rule{Subject: "role:app", Action: "transaction.write", Object: "transaction:default/default/app"}
		return errorOf(b.catalog.Access.Change(f.ctx, rbac.Identity{Root: true}, DefaultName, rbac.Change{Rule: &rule}))
	}

	f.must(errorOf(early.Broker(1).Request(f.ctx, kmsg.NewPtrMetadataRequest()))) // caches the versions
	wasAnnounced, oldEpoch := features()
	f.wantError(grant(), remedy)
	if _, _, err := connect().ProducerID(f.ctx); !errors.Is(err, kerr.UnsupportedVersion) {
		t.Errorf("got %v, want UNSUPPORTED_VERSION", err)
	}
	f.awaitLog("Kafka listener: the feature")

	f.must(b.FinalizeUpgrade(f.ctx, int(compat.WithTransactions)))
	if isAnnounced, epoch := features(); wasAnnounced || !isAnnounced || epoch <= oldEpoch {
		t.Errorf("the feature went from %v in epoch %d to %v in epoch %d", wasAnnounced, oldEpoch, isAnnounced, epoch)
	}
	for _, c := range []*kgo.Client{early, early, connect()} {
		f.must(c.BeginTransaction())
		f.must(c.ProduceSync(f.ctx, &kgo.Record{Topic: "t"}).FirstErr())
		f.must(c.EndTransaction(f.ctx, kgo.TryCommit))
	}
	f.must(grant())
}
