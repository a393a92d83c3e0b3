package sharequeue

import (
	"cmp"
	"context"
	"fmt"

	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/wal/record"
)

// This file creates, describes, moves and deletes the native group of a share group in one durable stream. The callers
// have authorized their requests. All functions block on the shards' leaders until ctx ends, and may be repeated.

// A Setup describes a new native group.
type Setup struct {
	Config queuestate.Config
	// Start is the earliest or the latest position. If SinceMicros is not 0, the group instead starts at the first
	// record that was appended at or after that Unix time in microseconds.
	Start       record.Start
	SinceMicros int64
}

// Exists reports whether Create has completed for the group, or whether a native client has created it.
func Exists(ctx context.Context, stream *shard.Stream, group string) (bool, error) {
	r := &queue.Admin{Header: queue.Header{Group: group}, Op: queue.Describe}
	errs := service.CallGroupLeaders(ctx, stream.Shards()[:1], []*queue.Admin{r})
	return r.Info.Exists, errs[0]
}

// Create creates the group in the shards that lack it. If the first shard has the group, setup does not apply: the
// other shards get its settings, and start at their oldest records, as for native consumers. The first shard is
// therefore created last, so that concurrent and interrupted calls give all shards the same kind of position.
func Create(ctx context.Context, stream *shard.Stream, group string, setup Setup) error {
	shards := stream.Shards()
	infos, err := Describe(ctx, stream, group)
	if err != nil {
		return err
	}
	if infos[0].Exists {
		setup = Setup{Config: infos[0].Config, Start: record.Start{Kind: record.StartEarliest}}
	}
	var missing []*shard.Shard
	for i, s := range shards[1:] {
		if !infos[i+1].Exists {
			missing = append(missing, s)
		}
	}
	if err := setUp(ctx, missing, group, setup); err != nil || infos[0].Exists {
		return err
	}
	return setUp(ctx, shards[:1], group, setup)
}

func setUp(ctx context.Context, shards []*shard.Shard, group string, setup Setup) error {
	requests := make([]*queue.Admin, len(shards))
	for i, s := range shards {
		start, err := setup.startIn(ctx, s)
		if err != nil {
			return err
		}
		requests[i] = &queue.Admin{
			Header: queue.Header{Group: group}, Op: queue.SetUp, Config: setup.Config, Start: start,
		}
	}
	return cmp.Or(service.CallGroupLeaders(ctx, shards, requests)...)
}

// startIn returns the position of a new group in one shard.
func (s *Setup) startIn(ctx context.Context, target *shard.Shard) (record.Start, error) {
	if s.SinceMicros == 0 {
		return s.Start, nil
	}
	offset, isFound, err := inspect.OffsetForTime(ctx, target, s.SinceMicros)
	if err != nil {
		return record.Start{}, fmt.Errorf("find the start of shard %d: %w", target.Index(), err)
	}
	if !isFound {
		return record.Start{Kind: record.StartLatest}, nil
	}
	return record.Start{Kind: record.StartOffset, Offset: offset}, nil
}

// Describe returns the state of the group in each shard. The result has at least as many elements as the stream had
// shards before the call.
func Describe(ctx context.Context, stream *shard.Stream, group string) ([]queue.Info, error) {
	count := int(stream.ShardCount())
	views, _, err := queue.List(ctx, stream, queue.Selection{Name: group, Limit: 1})
	if err != nil {
		return nil, fmt.Errorf("describe group %s of stream %s: %w", group, stream.Config.Name, err)
	}
	infos := make([]queue.Info, max(count, len(views)))
	for _, v := range views {
		infos[v.Shard] = v.Info
	}
	return infos, nil
}

// Lag returns Kafka's lag of a share partition: the number of records that the group has not settled.
func Lag(info *queue.Info) uint64 {
	return info.Lag() + info.InFlight + info.AwaitingRedelivery + info.Delayed
}

// Seek moves the group to offsets[i] in shards[i], and returns an error or nil for each shard.
func Seek(ctx context.Context, shards []*shard.Shard, group string, offsets []record.Offset) []error {
	requests := make([]*queue.Admin, len(shards))
	for i, offset := range offsets {
		start := record.Start{Kind: record.StartOffset, Offset: offset}
		requests[i] = &queue.Admin{Header: queue.Header{Group: group}, Op: queue.Seek, Start: start}
	}
	return service.CallGroupLeaders(ctx, shards, requests)
}

// Delete deletes the group with its dead letters. It starts with the first shard, so that Exists is false after an
// interruption.
func Delete(ctx context.Context, stream *shard.Stream, group string) error {
	shards := stream.Shards()
	requests := make([]*queue.Admin, len(shards))
	for i := range requests {
		requests[i] = &queue.Admin{Header: queue.Header{Group: group}, Op: queue.Delete}
	}
	if err := service.CallGroupLeaders(ctx, shards[:1], requests[:1])[0]; err != nil {
		return err
	}
	return cmp.Or(service.CallGroupLeaders(ctx, shards[1:], requests[1:])...)
}
