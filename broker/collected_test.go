package broker

import (
	"runtime"
	"testing"
	"time"
	"weak"

	"felix/broker/internal/catalog"
	"felix/client"
	"felix/core/await"
)

func TestClosedBrokerIsGarbageCollected(t *testing.T) {
	var closed weak.Pointer[catalog.Catalog]
	t.Run("use", func(t *testing.T) {
		b := mustStart(t, Config{DataDir: t.TempDir(), Listen: "127.0.0.1:0", Cores: 1})
		closed = weak.Make(b.catalog)
		if err := mustDial(t, b).CreateStream(testContext(t), "orders", client.StreamOptions{}); err != nil {
			t.Fatal(err)
		}
	})
	isCollected := await.Poller{Interval: 100 * time.Millisecond, Timeout: testTimeout}.Poll(func() bool {
		runtime.GC()
		return closed.Value() == nil
	})
	if !isCollected {
		t.Error("the catalog of a closed broker is still reachable")
	}
}
