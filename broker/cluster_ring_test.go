package broker

import "testing"

func TestPinnedCoresWriteTheirReplicas(t *testing.T)   { checkCoresWriteTheirReplicas(t, 1) }
func TestUnpinnedCoresWriteTheirReplicas(t *testing.T) { checkCoresWriteTheirReplicas(t, 0) }

func checkCoresWriteTheirReplicas(t *testing.T, pinnedCores int) {
	t.Parallel()
	f := newTestCluster(t)
	names := []string{"a", "b", "c"}
	for _, name := range names {
		f.config(name).Cores = 1 - pinnedCores
		f.config(name).CoreShards = pinnedCores
	}
	f.addNodes(names...)
	c := f.dial("a")
	f.publishRange(c, 0, 20)
	f.stop("b")
	f.must(f.start("b"))
	f.awaitStable()
	f.moveLeadersTo("b")

	published := 20
	for name, b := range f.brokers {
		stream := b.catalog.Streams.Resolve([]byte("default"), []byte("default"), []byte("orders"))
		log := stream.Shards()[0].Lane().Log()
		before := log.StatsOffCore()
		if before.Backend != "io_uring" {
			t.Skip("the test needs io_uring")
		}
		f.await("the core of "+name+" submits writes", func() bool {
			f.publishRange(c, published, published+1)
			published++
			return log.StatsOffCore().OwnerWrites >= before.OwnerWrites+5
		})
	}
	f.wantRecords(c, published)
}
