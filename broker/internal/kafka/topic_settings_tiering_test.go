package kafka_test

import (
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/storetest"
)

func TestTieringSettings(t *testing.T) {
	t.Parallel()
	store := storetest.Dir(t)
	b := startBroker(t, func(c *felixbroker.Config) { c.ObjectStore.URL = store.URL() })
	a := topicAdmin{rawConn: b.dialRaw()}
	const set, on, off = kmsg.IncrementalAlterConfigOpSet, "remote.storage.enable=true", "remote.storage.enable=false"
	a.want("tiered and compacted", a.create("c", 1, on, "cleanup.policy=compact").ErrorCode, kerr.InvalidConfig)
	a.want("create", a.create("new", 1, on).ErrorCode, nil)
	a.wantSettings("new", on)
	a.want("stop copying", a.alter("new", set, "remote.log.copy.disable=true"), kerr.InvalidConfig)
	a.want("delete on disable", a.alter("new", set, off, "remote.log.delete.on.disable=true"), kerr.InvalidConfig)
	a.want("create", a.create("t", 1).ErrorCode, nil)
	for _, test := range []struct {
		size, millis, remote string
		want                 model.Tiering
	}{
		{"4096", "1500", off, model.Tiering{}},
		{"4096", "1500", on, model.Tiering{IsEnabled: true, LocalMaxBytes: 4096, LocalMaxAge: 1500 * time.Millisecond}},
		{"-1", "-2", on, model.Tiering{IsEnabled: true}},
		{"1", "9223372036854775807", on, model.Tiering{IsEnabled: true, LocalMaxBytes: 1}},
		{"4096", "1500", off, model.Tiering{WasEnabled: true}},
	} {
		settings := []string{"local.retention.bytes=" + test.size, "local.retention.ms=" + test.millis, test.remote}
		for _, setting := range settings {
			a.want(setting, a.alter("t", set, setting), nil)
		}
		a.wantSettings("t", settings...)
		if got := b.producedStream("t").Tiering(); got != test.want {
			t.Errorf("%v gives %+v, want %+v", settings, got, test.want)
		}
	}
	a.want("compact after tiering", a.alter("t", set, "cleanup.policy=compact"), kerr.InvalidConfig)
}

func TestRemoteStorageNeedsAnObjectStore(t *testing.T) {
	t.Parallel()
	a := topicAdmin{rawConn: startBroker(t).dialRaw()}
	a.want("create", a.create("t", 1, "remote.storage.enable=true").ErrorCode, kerr.InvalidConfig)
	a.want("create with a limit", a.create("t", 1, "local.retention.ms=1000").ErrorCode, nil)
}
