package txncheck

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/core/pace"
)

// readCommitted is Kafka's number for that isolation level.
const readCommitted = 1

// fetch reads a partition from its start until the workload is closed. Many fetches are so small that they begin or end
// inside a transaction. franz-go removes the aborted records.
func (w *Workload) fetch(r *reader, p partition) {
	rng := w.newRand(r.name + p.String())
	decompressor := kgo.DefaultDecompressor()
	for next := int64(0); w.ctx.Err() == nil; {
		wanted := kmsg.NewFetchRequestTopicPartition()
		wanted.Partition = p.shard
		wanted.FetchOffset = next
		wanted.PartitionMaxBytes = 64 << rng.IntN(14)
		request := kmsg.NewPtrFetchRequest()
		request.Version = 12
		request.IsolationLevel = readCommitted
		request.MinBytes = 1
		request.MaxWaitMillis = int32(requestTimeout.Milliseconds() / 2)
		request.Topics = []kmsg.FetchRequestTopic{{Topic: p.stream, Partitions: []kmsg.FetchRequestTopicPartition{wanted}}}
		response, err := w.kafka.send(p.String(), request)
		if err != nil {
			if errors.Is(err, kerr.OffsetOutOfRange) {
				w.history.report(OffsetWentBack, "%s at %v@%d: %v", r.name, p, next, err)
			} else if !isRetriable(err) {
				w.fail(r.name, err)
			}
			pace.Sleep(w.ctx, pollInterval)
			continue
		}
		options := kgo.ProcessFetchPartitionOpts{Offset: next, IsolationLevel: kgo.ReadCommitted()}
		result := &response.(*kmsg.FetchResponse).Topics[0].Partitions[0]
		fetched, end := kgo.ProcessFetchPartition(options, result, decompressor, nil)
		if fetched.Err != nil {
			w.fail(r.name, fetched.Err)
			return
		}
		for _, record := range fetched.Records {
			w.history.onRead(r, position{p, record.Offset}, record.Value)
		}
		if end == next {
			pace.Sleep(w.ctx, pollInterval)
		}
		next = end
	}
}

// watchOffsets keeps checking the offsets of the groups and the last stable offsets.
func (w *Workload) watchOffsets() {
	for rng := w.newRand("watcher"); w.pause(rng); {
		_ = w.fetchGroupOffset(pick(rng, w.groups), rng.IntN(4) > 0) // Finish insists on a response
		w.listStableEnd(rng.IntN(len(w.config.KafkaAddrs)), w.randomPartition(rng, Streams...))
	}
}

func (w *Workload) fetchGroupOffset(group string, isStable bool) error {
	check := w.history.expectGroupOffset(group, isStable)
	response, err := w.kafka.send(group, &kmsg.OffsetFetchRequest{
		Version: 7, Group: group, RequireStable: isStable,
		Topics: []kmsg.OffsetFetchRequestTopic{{Topic: Source, Partitions: []int32{0}}},
	})
	if err == nil {
		check(response.(*kmsg.OffsetFetchResponse).Topics[0].Partitions[0].Offset)
		w.history.count("checks of group offsets")
	}
	return err
}

func (w *Workload) listStableEnd(broker int, p partition) {
	check := w.history.expectStableEnd(p)
	latest := []kmsg.ListOffsetsRequestTopicPartition{{Partition: p.shard, CurrentLeaderEpoch: -1, Timestamp: -1}}
	response, err := w.kafka.sendTo(broker, &kmsg.ListOffsetsRequest{
		Version: 6, ReplicaID: -1, IsolationLevel: readCommitted,
		Topics: []kmsg.ListOffsetsRequestTopic{{Topic: p.stream, Partitions: latest}},
	})
	if err == nil {
		check(response.(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0].Offset)
		w.history.count("checks of stable ends")
	}
}
