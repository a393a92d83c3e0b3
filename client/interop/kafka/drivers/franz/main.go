// Franz is the driver of franz-go. See package drivers.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"felix/client/interop/kafka/drivers"
)

const retention = "retention.ms"

var codecs = map[string]kgo.CompressionCodec{
	"none":   kgo.NoCompression(),
	"gzip":   kgo.GzipCompression(),
	"snappy": kgo.SnappyCompression(),
	"lz4":    kgo.Lz4Compression(),
	"zstd":   kgo.ZstdCompression(),
}

func main() {
	drivers.Serve(execute)
}

func execute(c drivers.Command) (drivers.Result, error) {
	opts, err := options(c)
	if err != nil {
		return drivers.Result{}, err
	}
	client, err := kgo.NewClient(opts...)
	if err != nil {
		return drivers.Result{}, err
	}
	defer client.Close()
	ctx := context.Background()
	switch c.Op {
	case drivers.Produce:
		return produce(ctx, client, c)
	case drivers.Consume:
		return consume(ctx, client, c)
	case drivers.Transact:
		return drivers.Result{}, transact(ctx, client, c)
	case drivers.Share:
		return consume(ctx, client, c)
	case drivers.ShareFromStart:
		return drivers.Result{}, shareFromStart(ctx, client, c.Group)
	}
	return administer(ctx, kadm.NewClient(client), c)
}

func options(c drivers.Command) ([]kgo.Opt, error) {
	opts := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(c.Brokers, ",")...),
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil)),
	}
	switch c.Op {
	case drivers.Produce:
		opts = append(opts, kgo.RecordPartitioner(kgo.ManualPartitioner()))
		opts = append(opts, kgo.ProducerBatchCompression(codecs[c.Codec]))
	case drivers.Consume:
		opts = append(opts, kgo.ConsumerGroup(c.Group), kgo.ConsumeTopics(c.Topic), kgo.DisableAutoCommit())
		opts = append(opts, kgo.FetchIsolationLevel(kgo.ReadCommitted()))
		if c.Protocol == "consumer" {
			opts = append(opts, kgo.ServerSideBalancer())
		}
	case drivers.Transact:
		opts = append(opts, kgo.TransactionalID("transaction"))
	case drivers.Share:
		opts = append(opts, kgo.ShareGroup(c.Group), kgo.ConsumeTopics(c.Topic))
	}
	if c.Mechanism == "" {
		return opts, nil
	}
	config, err := c.TLSConfig()
	if err != nil {
		return nil, err
	}
	return append(opts, kgo.DialTLSConfig(config), kgo.SASL(mechanism(c.Endpoint))), nil
}

func mechanism(e drivers.Endpoint) sasl.Mechanism {
	switch e.Mechanism {
	case "PLAIN":
		return plain.Auth{User: e.User, Pass: e.Password}.AsMechanism()
	case "OAUTHBEARER":
		return oauth.Auth{Token: e.Password, Extensions: e.Extensions}.AsMechanism()
	case "SCRAM-SHA-512":
		return scram.Auth{User: e.User, Pass: e.Password}.AsSha512Mechanism()
	}
	return scram.Auth{User: e.User, Pass: e.Password}.AsSha256Mechanism()
}

func produce(ctx context.Context, client *kgo.Client, c drivers.Command) (result drivers.Result, err error) {
	var records []*kgo.Record
	for _, r := range c.Records {
		record := &kgo.Record{
			Topic:     c.Topic,
			Partition: r.Partition,
			Timestamp: time.UnixMilli(r.TimestampMs),
			Key:       drivers.Bytes(r.Key),
			Value:     drivers.Bytes(r.Value),
		}
		for _, h := range r.Headers {
			record.Headers = append(record.Headers, kgo.RecordHeader{Key: h.Key, Value: drivers.Bytes(h.Value)})
		}
		records = append(records, record)
	}
	err = client.ProduceSync(ctx, records...).FirstErr()
	for _, record := range records {
		result.Offsets = append(result.Offsets, record.Offset)
	}
	return result, err
}

func consume(ctx context.Context, client *kgo.Client, c drivers.Command) (result drivers.Result, err error) {
	for len(result.Records) < c.Count {
		fetches := client.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return result, err
		}
		for _, r := range fetches.Records() {
			record := drivers.Record{
				Partition:   r.Partition,
				Offset:      r.Offset,
				TimestampMs: r.Timestamp.UnixMilli(),
				Key:         drivers.Text(r.Key),
				Value:       drivers.Text(r.Value),
			}
			for _, h := range r.Headers {
				record.Headers = append(record.Headers, drivers.Header{Key: h.Key, Value: drivers.Text(h.Value)})
			}
			result.Records = append(result.Records, record)
		}
	}
	if c.Op == drivers.Share {
		client.MarkAcks(kgo.AckAccept)
		return result, client.FlushAcks(ctx)
	}
	return result, client.CommitUncommittedOffsets(ctx)
}

func shareFromStart(ctx context.Context, client *kgo.Client, group string) error {
	request := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeGroupConfig, ResourceName: group,
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
			{Name: "share.auto.offset.reset", Value: new("earliest")},
		},
	}}}
	response, err := request.RequestWith(ctx, client)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(response.Resources[0].ErrorCode)
}

func transact(ctx context.Context, client *kgo.Client, c drivers.Command) error {
	for i := range c.Count {
		if err := client.BeginTransaction(); err != nil {
			return err
		}
		if err := client.ProduceSync(ctx, &kgo.Record{Topic: c.Topic, Value: fmt.Append(nil, i)}).FirstErr(); err != nil {
			return err
		}
		if err := client.EndTransaction(ctx, i%2 == 0); err != nil {
			return err
		}
	}
	return nil
}

func administer(ctx context.Context, admin *kadm.Client, c drivers.Command) (result drivers.Result, err error) {
	switch c.Op {
	case drivers.Create:
		_, err = admin.CreateTopic(ctx, c.Partitions, -1, map[string]*string{retention: &c.RetentionMs}, c.Topic)
	case drivers.Alter:
		err = alter(ctx, admin, c)
	case drivers.Describe:
		return describe(ctx, admin, c)
	case drivers.List:
		var topics kadm.TopicDetails
		topics, err = admin.ListTopics(ctx)
		result.Topics = topics.Names()
	case drivers.Delete:
		_, err = admin.DeleteTopic(ctx, c.Topic)
	case drivers.Committed:
		var offsets kadm.OffsetResponses
		offsets, err = admin.FetchOffsets(ctx, c.Group)
		for partition := range c.Partitions {
			result.Offsets = append(result.Offsets, offsets[c.Topic][partition].At)
		}
	default:
		err = fmt.Errorf("unknown operation %q", c.Op)
	}
	return result, err
}

func alter(ctx context.Context, admin *kadm.Client, c drivers.Command) error {
	altered, err := admin.AlterTopicConfigs(ctx, []kadm.AlterConfig{{Name: retention, Value: &c.RetentionMs}}, c.Topic)
	if err != nil {
		return err
	}
	grown, err := admin.UpdatePartitions(ctx, int(c.Partitions), c.Topic)
	return errors.Join(altered[0].Err, err, grown.Error())
}

func describe(ctx context.Context, admin *kadm.Client, c drivers.Command) (result drivers.Result, err error) {
	topics, err := admin.ListTopics(ctx, c.Topic)
	if err != nil {
		return result, err
	}
	result.Partitions = int32(len(topics[c.Topic].Partitions))
	resources, err := admin.DescribeTopicConfigs(ctx, c.Topic)
	if err != nil {
		return result, err
	}
	for _, config := range resources[0].Configs {
		if config.Key == retention {
			result.RetentionMs = config.MaybeValue()
		}
	}
	return result, errors.Join(topics.Error(), resources[0].Err)
}
