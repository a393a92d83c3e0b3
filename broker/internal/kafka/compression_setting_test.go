package kafka_test

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/client"
	"felix/netio/kafkabatch"
)

func TestCompressionTypeAppliesToEveryProducer(t *testing.T) {
	t.Parallel()
	b, ctx := startBroker(t, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" }), testContext(t)
	a := topicAdmin{b.dialRaw(), false}
	a.want("create", a.create("logs", 1, "compression.type=gzip").ErrorCode, nil)
	a.wantSettings("logs", "compression.type=gzip")
	const path = "/v1/tenants/default/namespaces/default/streams/logs"
	value := strings.Repeat("abcd", 2500)
	producers := []*kgo.Client{
		b.newClient(kgo.ProducerBatchCompression(kgo.ZstdCompression())),
		b.newClient(kgo.ProducerBatchCompression(kgo.NoCompression())),
	}
	native, rest := b.dialNative(), http.Client{Transport: b.httpTransport()}
	var offset, compressedBytes int64
	for _, test := range []struct{ setting, want string }{
		{"gzip", "gzip gzip gzip gzip gzip"},
		{"uncompressed", "none none none none none"},
		{"zstd", "zstd zstd zstd zstd zstd"},
		{"producer", "zstd none none lz4 none"},
		{"lz4", "lz4 lz4 lz4 lz4 lz4"},
		{"snappy", "snappy snappy snappy snappy snappy"},
	} {
		a.want("alter", a.alter("logs", kmsg.IncrementalAlterConfigOpSet, "compression.type="+test.setting), nil)
		a.wantSettings("logs", "compression.type="+test.setting)
		for _, producer := range producers {
			must(t, producer.ProduceSync(ctx, &kgo.Record{Topic: "logs", Value: []byte(value)}).FirstErr())
		}
		_, err := native.Publish(ctx, "logs", []byte(value))
		must(t, err)
		_, err = native.Publish(ctx, "logs", []byte(value), client.Compression(client.LZ4))
		must(t, err)
		response, err := rest.Post("http://"+b.AdminAddr().String()+path+"/records", "application/json",
			strings.NewReader(`{"key": "k", "payload": "`+value+`"}`))
		must(t, err)
		must(t, response.Body.Close())

		var codecs []string
		for _, r := range fetchedRecords(t,
			&a.do(fetchFrom("logs", offset)).(*kmsg.FetchResponse).Topics[0].Partitions[0]) {
			if string(r.Value) != value || r.Offset != offset {
				t.Fatalf("%s: record %d has offset %d and value %.20q", test.setting, offset, r.Offset, r.Value)
			}
			offset++
			codec := kafkabatch.Codec(r.Attrs.CompressionType())
			codecs = append(codecs, codec.String())
			if codec != kafkabatch.CodecNone {
				compressedBytes += int64(len(value))
			}
		}
		if got := strings.Join(codecs, " "); got != test.want {
			t.Errorf("%s: fetched %s, want %s", test.setting, got, test.want)
		}
	}

	b.restart()
	var stream api.Stream
	waitFor(t, "the contents", func() bool { return b.readAdminRoute(path, &stream) && stream.Contents != nil })
	if saved := stream.Contents.SavedBytes; stream.Compression != "snappy" || saved < compressedBytes*9/10 ||
		saved > compressedBytes {
		t.Errorf("after a restart, the setting is %q, and %d of %d bytes are saved", stream.Compression, saved,
			compressedBytes)
	}
	native = b.dialNative()
	for _, options := range []client.StreamOptions{{InMemory: true, Compression: "zstd"}, {Compression: "brotli"}} {
		if err := native.CreateStream(ctx, "invalid", options); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("create a stream with %+v: got %v", options, err)
		}
	}
}
