package kafka_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/unstable"
)

func TestCompactionSettingsKeepTheirText(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	a := topicAdmin{rawConn: b.dialRaw()}
	const set = kmsg.IncrementalAlterConfigOpSet
	const longest = catalog.MaxCompactionDuration
	names := []string{
		"cleanup.policy", "delete.retention.ms", "max.compaction.lag.ms", "min.cleanable.dirty.ratio",
		"min.compaction.lag.ms",
	}
	a.want("create", a.create("t", 1).ErrorCode, nil)
	for _, test := range []struct {
		values []string
		want   model.Compaction
	}{
		{[]string{"compact", "1000", "60000", "0.25", "1"}, model.Compaction{
			Policy: "compact", DeleteRetention: time.Second, MaxLag: time.Minute, MinDirtyRatio: 0.25,
			MinLag: time.Millisecond,
		}},
		{[]string{"delete", maxLong, maxLong, "1.0", maxLong},
			model.Compaction{Policy: "delete", DeleteRetention: longest, MinDirtyRatio: 1, MinLag: longest}},
		{[]string{"delete,compact", "0", maxLong, "0.0", "0"},
			model.Compaction{Policy: "compact,delete", DeleteRetention: -1, MinDirtyRatio: -1}},
	} {
		settings := slices.Clone(names)
		for i, value := range test.values {
			settings[i] += "=" + value
		}
		a.want("alter", a.alter("t", set, settings...), nil)
		a.wantSettings("t", settings...)
		if got := b.producedStream("t").Compaction(); got != test.want {
			t.Errorf("%v gives %+v, want %+v", settings, got, test.want)
		}
	}

	// A native change replaces the stored text.
	_, err := unstable.Catalog(b).Streams.Patch(testContext(t), "default", "default", "t", catalog.Patch{
		Update: func(settings *model.Settings) error {
			settings.Compaction = model.Compaction{Policy: "compact", MaxLag: time.Second}
			return nil
		},
	})
	must(t, err)
	a.want("minimum above maximum", a.alter("t", set, "min.compaction.lag.ms=1001"), kerr.InvalidConfig)
	a.wantSettings("t", "cleanup.policy=compact", "max.compaction.lag.ms=1000", "min.compaction.lag.ms=0")
}

func TestCompactedTopicRequiresKeys(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	a := topicAdmin{rawConn: b.dialRaw()}
	a.want("create", a.create("t", 1, "cleanup.policy=compact").ErrorCode, nil)
	var next int64
	for _, codec := range []kgo.CompressionCodec{kgo.NoCompression(), kgo.ZstdCompression()} {
		producer := b.newClient(kgo.ProducerBatchCompression(codec))
		for _, key := range [][]byte{nil, {}, nil, []byte("k")} {
			r := &kgo.Record{Topic: "t", Key: key, Value: make([]byte, 1000)}
			switch err := producer.ProduceSync(testContext(t), r).FirstErr(); {
			case key == nil && errors.Is(err, kerr.InvalidRecord):
			case key != nil && err == nil && r.Offset == next:
				next++
			default:
				t.Fatalf("key %#v: offset %d, error %v", key, r.Offset, err)
			}
		}
	}
}
