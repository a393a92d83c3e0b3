package age

import (
	"os"
	"testing"

	"felix/broker/api"
	"felix/broker/unstable"
	"felix/netio/memnet"
)

func TestBrokersRestartAndJoinAfterTheCatalogsLogIsTrimmed(t *testing.T) {
	if os.Getenv("FELIX_TEST_LONG") != "1" || testing.Short() {
		t.Skip("set FELIX_TEST_LONG=1, and omit -short")
	}
	memnet.Test(t, func(t *testing.T) {
		const changes, maxRetainedEntries = 20_100, 11_000
		f := newFixture(t)
		f.formCluster()
		f.createTieredStream("orders")
		w := newWorkload(f, "orders")
		w.runRound()
		first := unstable.Catalog(f.brokers[0])
		for range changes / 2 {
			_, _, err := first.CreateTenant(f.ctx, "temporary", "")
			f.must(err)
			f.must(first.DeleteTenant(f.ctx, "temporary"))
		}
		for _, b := range f.brokers {
			c := unstable.Catalog(b)
			f.eventually("the catalog's log is trimmed", func() bool {
				start, _, _ := c.Lane(c.Layout().Lane(api.CatalogLane)).Log().RangeOffCore(0)
				return c.Revision()-uint64(start) <= maxRetainedEntries
			})
		}
		w.leapTo(2 * day)

		f.must(f.brokers[2].Close())
		f.brokers = f.brokers[:2]
		f.addBroker()
		f.addBroker()
		f.createTieredStream("payments")
		w.runRound()
		w.checkAcknowledged()
		for _, b := range f.brokers {
			f.eventually("the catalogs agree", func() bool { return unstable.Catalog(b).Revision() == first.Revision() })
		}
	})
}
