package swarm

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/perf/load"
)

// This file checks that backups and restore points are consistent cuts.

// pipelineShards spreads the writes of a pipeline over all lanes of a trial, of which there are at most six.
const pipelineShards = 6

// These are the kinds of writes of a pipeline.
const (
	publishWrite = "publish"
	ackWrite     = "acknowledgement"
	commitWrite  = "Kafka offset commit"
)

// A pipelineWrite identifies a write by the record that it publishes or finishes.
type pipelineWrite struct {
	kind string
	at   position
}

func (w pipelineWrite) String() string { return fmt.Sprintf("the %s of %v", w.kind, w.at) }

// A pipeline is a worker without transactions. It publishes the result of a job, acknowledges the job, and commits
// the job's offset for a Kafka group. The result is the next job, in the next shard. Each write begins after the
// previous write was acknowledged, so a consistent cut has a prefix of them. The stream and both groups are named after
// the application.
type pipeline struct {
	*app
	stop         func() // blocks until the worker has returned, and may be called repeatedly
	firstJobDone chan struct{}

	writes []pipelineWrite // in the order of their start; belongs to the worker until stop has returned
}

// awaitBackupTime starts a pipeline and waits for a random time. The caller must stop the pipeline.
func (a *app) awaitBackupTime() *pipeline {
	backupTime := time.Now().Add(a.upTo(a.budgetPeriod()))
	p := &pipeline{app: a, stop: func() {}, firstJobDone: make(chan struct{})}
	p.start()
	pace.Sleep(a.activity, time.Until(backupTime))
	return p
}

func (p *pipeline) streamName() string { return p.unusedName(p.name) }

// start creates the stream and the groups, and starts the worker. It returns after the first job, because a backup
// that precedes all writes would prove nothing.
func (p *pipeline) start() {
	request := api.StreamRequest{Stream: p.streamName(), Shards: new(uint32(pipelineShards)), Durable: new(true)}
	p.createResource("streams", p.streamName(), request)
	versions := kversion.Stable()
	versions.SetMaxKeyVersion(kmsg.OffsetCommit.Int16(), 9) // Later versions need the topic's ID.
	c, kafka := p.dial(), p.newKafkaClient(kgo.MaxVersions(versions))
	g, err := c.Group(p.streamName(), p.name)
	if !p.must("create a consumer", err) {
		return
	}
	p.retry("create the group", func() error { return g.Configure(p.ctx, client.GroupSettings{}) })
	p.retry("create the Kafka group", func() error { return p.commit(p.ctx, kafka, position{}) })
	ctx, cancel := context.WithCancel(p.ctx)
	done := make(chan struct{})
	p.stop = func() {
		cancel()
		<-done
	}
	go func() {
		defer close(done)
		defer p.release(c)
		defer kafka.Close()
		defer g.Close()
		if err := p.work(ctx, c, g, kafka); ctx.Err() == nil {
			p.check(ctx, "run the pipeline", err, client.ErrStaleClaim)
		}
	}()
	select {
	case <-p.firstJobDone:
	case <-done:
	}
}

// work returns at its first error, because a write with an unknown outcome must have no successor.
func (p *pipeline) work(ctx context.Context, c *client.Client, g *client.Group, kafka *kgo.Client) error {
	var published uint64
	var newest position
	publish := func() error {
		newest = position{uint32(published % pipelineShards), published / pipelineShards}
		published++
		p.writes = append(p.writes, pipelineWrite{publishWrite, newest})
		_, err := c.Publish(ctx, p.streamName(), []byte("job"), client.ToShard(newest.shard))
		return err
	}
	if err := publish(); err != nil {
		return err
	}
	for job, err := range g.Messages(ctx) {
		if err != nil {
			return err
		}
		at := position{job.Shard, uint64(job.Offset)}
		if at != newest {
			continue // A failover can repeat a delivery.
		}
		if err := publish(); err != nil {
			return err
		}
		p.writes = append(p.writes, pipelineWrite{ackWrite, at})
		if err := g.Ack(ctx, job); err != nil {
			return err
		}
		p.writes = append(p.writes, pipelineWrite{commitWrite, at})
		if err := p.commit(ctx, kafka, position{at.shard, at.offset + 1}); err != nil {
			return err
		}
		if at == (position{}) {
			close(p.firstJobDone)
		}
	}
	return nil
}

// commit sets the offset of the Kafka group in one partition.
func (p *pipeline) commit(ctx context.Context, kafka *kgo.Client, next position) error {
	partition := kmsg.NewOffsetCommitRequestTopicPartition()
	partition.Partition = int32(next.shard)
	partition.Offset = int64(next.offset)
	request := kmsg.NewOffsetCommitRequest()
	request.Group = p.name
	request.Topics = []kmsg.OffsetCommitRequestTopic{
		{Topic: p.streamName(), Partitions: []kmsg.OffsetCommitRequestTopicPartition{partition}},
	}
	response, err := request.RequestWith(ctx, kafka)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(response.Topics[0].Partitions[0].ErrorCode)
}

// audit checks the writes of a stopped pipeline in a restored broker, to which c is connected.
func (p *pipeline) audit(restored *load.Node, c *client.Client) {
	if len(p.writes) == 0 {
		return
	}
	g, err := c.Group(p.streamName(), p.name)
	if !p.must("create a consumer", err) {
		return
	}
	defer g.Close()
	var shards []client.GroupInfo
	p.retry("describe the restored group", func() (err error) {
		shards, err = g.Describe(p.ctx)
		return err
	})
	var kafka api.KafkaGroup
	p.retry("describe the restored Kafka group", func() error {
		_, err := restored.REST.Do(p.ctx, http.MethodGet, namespacePath+"/kafka-groups/kafka:"+p.name, nil, &kafka)
		return err
	})
	var stream api.Stream
	p.retry("describe the restored stream", func() error {
		_, err := restored.REST.Do(p.ctx, http.MethodGet, namespacePath+"/streams/"+p.streamName(), nil, &stream)
		return err
	})
	var tails, settled, offsets [pipelineShards]uint64
	for _, shard := range shards {
		// The restored broker skips the later offsets, and an empty shard begins after them.
		if stored := stream.ShardContents[shard.Shard]; stored.Records > 0 {
			tails[shard.Shard] = stored.FirstOffset + stored.Records
		}
		settled[shard.Shard] = min(uint64(shard.Committed), tails[shard.Shard])
	}
	for _, partition := range kafka.Partitions {
		if partition.CommittedOffset != nil {
			offsets[partition.Partition] = uint64(*partition.CommittedOffset)
		}
	}
	ends := map[string][pipelineShards]uint64{publishWrite: tails, ackWrite: settled, commitWrite: offsets}
	isRestored := func(w pipelineWrite) bool { return w.at.offset < ends[w.kind][w.at.shard] }
	prefix := 0
	for prefix < len(p.writes) && isRestored(p.writes[prefix]) {
		prefix++
	}
	p.logVerbosely("broker %s has the first %d of %d writes of the pipeline", restored.Name, prefix, len(p.writes))
	if later := slices.IndexFunc(p.writes[prefix:], isRestored); later >= 0 {
		p.failf("broker %s has %v, but not %v, which was acknowledged before that write began",
			restored.Name, p.writes[prefix+later], p.writes[prefix])
	}
}
