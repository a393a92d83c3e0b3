package broker

import (
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/client"
	"felix/core/compat"
)

func TestWideStreamsRequireTheirClusterVersion(t *testing.T) {
	t.Parallel()
	const wide = model.MaxNarrowShards + 1
	f := newTestCluster(t)
	config := f.config("a")
	config.build = new(catalog.ThisBuild())
	config.build.Versions.Max = compat.WideStreams.Since - 1
	f.restart("a")
	f.must(f.brokers["a"].Close())
	config.build = nil
	f.restart("a")
	a, c := f.brokers["a"], f.dial("a")
	f.must(c.CreateStream(f.ctx, "grown", client.StreamOptions{Shards: model.MaxNarrowShards}))
	f.wantError(c.GrowStream(f.ctx, "grown", wide), "--finalize")
	f.wantError(c.CreateStream(f.ctx, "new", client.StreamOptions{Shards: wide}), "--finalize")

	f.must(a.FinalizeUpgrade(f.ctx, int(compat.WideStreams.Since)))
	f.must(c.GrowStream(f.ctx, "grown", wide))
	f.must(c.CreateStream(f.ctx, "new", client.StreamOptions{Shards: wide}))
}
