package broker

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/client"
)

func TestGatedFeatureIsRejectedInEveryProtocol(t *testing.T) {
	t.Parallel()
	const prefix, remedy = catalog.TestFeaturePrefix, "felix cluster upgrade --finalize"
	f := newTestCluster(t, "a")
	f.config("a").Kafka = KafkaConfig{Listen: f.host + ":0", Plaintext: true}
	f.restartAsNextRelease("a")
	b, native := f.brokers["a"], f.dial("a")
	f.must(native.CreateStream(f.ctx, "plain", client.StreamOptions{}))
	kafka, err := kgo.NewClient(kgo.SeedBrokers(b.KafkaAddr().String()))
	f.must(err)
	defer kafka.Close()

	kafkaError := func(code int16, message *string) error {
		if code == 0 || message == nil {
			return kerr.ErrorForCode(code)
		}
		return fmt.Errorf("%w: %s", kerr.ErrorForCode(code), *message)
	}
	createTopic := func(validateOnly bool) error {
		topic := kmsg.CreateTopicsRequestTopic{Topic: prefix + "topic", NumPartitions: 1, ReplicationFactor: 1}
		request := kmsg.NewPtrCreateTopicsRequest()
		request.Topics = append(request.Topics, topic)
		request.ValidateOnly = validateOnly
		response, err := request.RequestWith(f.ctx, kafka)
		f.must(err)
		return kafkaError(response.Topics[0].ErrorCode, response.Topics[0].ErrorMessage)
	}
	alterTopic := func(validateOnly bool) error {
		request := kmsg.IncrementalAlterConfigsRequest{ValidateOnly: validateOnly}
		request.Resources = []kmsg.IncrementalAlterConfigsRequestResource{{
			ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: "plain",
			Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
				{Name: "retention.ms", Value: new(fmt.Sprint(catalog.TestFeatureRetention.Milliseconds()))},
			},
		}}
		response, err := request.RequestWith(f.ctx, kafka)
		f.must(err)
		return kafkaError(response.Resources[0].ErrorCode, response.Resources[0].ErrorMessage)
	}
	produce := func() error {
		producer, err := kgo.NewClient(kgo.SeedBrokers(b.KafkaAddr().String()), kgo.AllowAutoTopicCreation())
		f.must(err)
		defer producer.Close()
		return producer.ProduceSync(f.ctx, &kgo.Record{Topic: prefix + "produced"}).FirstErr()
	}
	post := func() error {
		path := api.NamespacePath(DefaultName, DefaultName) + "/streams"
		return f.call("a", "", http.MethodPost, path, map[string]string{"stream": prefix + "rest"}, nil)
	}
	requests := []struct {
		name string
		want error
		send func() error
	}{
		{"create", client.ErrInvalid, func() error { return native.CreateStream(f.ctx, prefix+"a", client.StreamOptions{}) }},
		{"publish", client.ErrInvalid, func() error { return errorOf(native.Publish(f.ctx, prefix+"b", []byte("x"))) }},
		{"validate a topic", kerr.PolicyViolation, func() error { return createTopic(true) }},
		{"create a topic", kerr.PolicyViolation, func() error { return createTopic(false) }},
		{"validate a setting", kerr.PolicyViolation, func() error { return alterTopic(true) }},
		{"change a setting", kerr.PolicyViolation, func() error { return alterTopic(false) }},
	}
	wantMetric := func(kind string, version int) {
		t.Helper()
		if line := fmt.Sprintf("felix_version{kind=%q} %d\n", kind, version); !strings.Contains(metricsOf(b), line) {
			t.Errorf("the metrics lack %s", line)
		}
	}

	for _, r := range requests {
		if err := r.send(); !errors.Is(err, r.want) || !strings.Contains(err.Error(), remedy) {
			t.Errorf("%s: got %v, want %v with the remedy", r.name, err, r.want)
		}
	}
	f.wantRESTError(post(), api.CodeUpgradeRequired, remedy)
	f.wantError(requests[0].send(), "(upgrade_required)")
	f.wantError(produce(), kerr.PolicyViolation.Message)
	f.awaitLog("create topic " + prefix + "produced: the feature") // a Metadata response has no text
	f.awaitLog("the upgrade has not been finalized")
	next := b.UpgradeStatus(f.ctx).TargetVersion
	wantMetric("active", next-1)
	wantMetric("max_supported", next)
	if got := b.monitor.LatestStatus().Upgrade; !got.CanFinalize || got.TargetVersion != next {
		t.Errorf("the health rules see %+v", got)
	}

	f.must(b.FinalizeUpgrade(f.ctx, next))
	wantMetric("active", next)
	for _, r := range requests {
		if err := r.send(); err != nil {
			t.Errorf("%s after the finalization: %v", r.name, err)
		}
	}
	f.must(post())
	f.must(produce())
}
