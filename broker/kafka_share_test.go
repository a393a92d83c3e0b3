package broker

import (
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"felix/broker/internal/catalog"
	"felix/client"
	"felix/core/compat"
)

func TestShareGroupsNeedTheirClusterVersion(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t)
	f.config("a").Kafka = KafkaConfig{Listen: f.host + ":0", Plaintext: true}
	f.config("a").build = &catalog.Build{Versions: compat.Range{Min: compat.First, Max: compat.ShareGroups.Since - 1}}
	f.addNodes("a")
	f.stop("a")
	f.config("a").build = nil
	f.restart("a")
	b, native := f.brokers["a"], f.dial("a")
	f.must(b.CreateStream(f.ctx, StreamConfig{Name: "jobs", Durable: true}))
	f.must(errorOf(native.Publish(f.ctx, "jobs", []byte("job"))))
	group, err := native.Group("jobs", "workers")
	f.must(err)
	defer group.Close()
	f.must(group.Configure(f.ctx, client.GroupSettings{}))
	poll := func() error {
		c, err := kgo.NewClient(kgo.SeedBrokers(b.KafkaAddr().String()), kgo.ShareGroup("workers"), kgo.ConsumeTopics("jobs"))
		f.must(err)
		defer c.Close()
		return c.PollFetches(f.ctx).Err()
	}

	err = poll()
	f.wantError(err, kerr.UnsupportedVersion.Message)
	f.wantError(err, "felix cluster upgrade --finalize")
	f.must(b.FinalizeUpgrade(f.ctx, int(compat.ShareGroups.Since)))
	f.must(poll())
}
