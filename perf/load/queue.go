package load

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/client"
)

// consumerGroupName is the name of the consumer group. The group is deleted with its stream.
const consumerGroupName = "bench"

// ackBatchLinger is the longest that a worker waits to fill a batch of jobs before it acknowledges
// them.
const ackBatchLinger = 10 * time.Millisecond

// newQueueWorker returns the ReceiveFunc of one worker of a consumer. The first worker of each
// consumer also opens the consumer. A worker receives one or more jobs, acknowledges them, and
// reports them once the broker has confirmed the ack.
func (s *felixStream) newQueueWorker(ctx context.Context, index int) (ReceiveFunc, error) {
	if index%s.config.WorkersPerConsumer == 0 {
		c, err := s.subscriberClient(ctx, len(s.consumerGroups), false)
		if err != nil {
			return nil, err
		}
		// Prefetch enough that as many jobs are buffered as are being processed.
		g, err := c.Group(s.name, consumerGroupName,
			client.Prefetch(min(2*s.config.WorkersPerConsumer*s.config.JobsPerAck, 10_000)))
		if err != nil {
			return nil, err
		}
		s.consumerGroups = append(s.consumerGroups, g)
	}
	g := s.consumerGroups[len(s.consumerGroups)-1]
	if s.config.JobsPerAck > 1 {
		return newBatchWorker(g, s.config.JobsPerAck), nil
	}
	return func(ctx context.Context, handle func(Record)) error {
		for m, err := range g.Messages(ctx) {
			if err != nil {
				return err
			}
			taken := time.Now()
			if err := g.Ack(ctx, m); errors.Is(err, client.ErrStaleClaim) {
				continue // The lease expired, and the job went to another consumer.
			} else if err != nil {
				return err
			}
			handle(Record{Payload: m.Data, ReceivedAt: taken})
			return nil
		}
		return nil
	}, nil
}

// newBatchWorker returns a ReceiveFunc that collects up to maxJobs jobs and acknowledges them in
// one request. A stale claim fails the run, because the error does not identify the affected job.
func newBatchWorker(g *client.Group, maxJobs int) ReceiveFunc {
	var claims []client.Claim
	return func(ctx context.Context, handle func(Record)) error {
		batchCtx, cancel := context.WithTimeout(ctx, ackBatchLinger)
		defer cancel()
		claims = claims[:0]
		for m, err := range g.Messages(batchCtx) {
			if err != nil {
				if batchCtx.Err() == nil || ctx.Err() != nil {
					return err
				}
				break
			}
			claims = append(claims, m)
			if len(claims) == maxJobs {
				break
			}
		}
		taken := time.Now()
		if err := g.Ack(ctx, claims...); err != nil {
			return err
		}
		for i := range claims {
			handle(Record{Payload: claims[i].Data, ReceivedAt: taken})
		}
		return nil
	}
}

// checkQueue verifies that every job in the stream is finished, dead-lettered or still unprocessed.
func (s *felixStream) checkQueue(ctx context.Context, b *FinalCounts) error {
	shards, err := s.consumerGroups[0].Describe(ctx)
	if err != nil {
		return fmt.Errorf("describe consumer group: %w", err)
	}
	totalJobs := int64(0)
	for _, shard := range shards {
		totalJobs += int64(shard.Tail)
		b.DeadLetters += int64(shard.DeadLetters)
		b.UnfinishedJobs += int64(shard.Tail - shard.Committed)
	}
	if totalJobs != b.FinishedJobs+b.DeadLetters+b.UnfinishedJobs {
		return fmt.Errorf("the stream has %d jobs, but the group accounts for %d: %d finished, %d dead-lettered, %d remaining",
			totalJobs, b.FinishedJobs+b.DeadLetters+b.UnfinishedJobs, b.FinishedJobs, b.DeadLetters, b.UnfinishedJobs)
	}
	return nil
}
