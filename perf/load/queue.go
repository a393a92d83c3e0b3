package load

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/client"
)

// benchGroup is the group of the consumers. It ends with its stream.
const benchGroup = "bench"

// ackBatchWait is how long a worker waits for the jobs that it acks together.
const ackBatchWait = 10 * time.Millisecond

// newQueueWorker is one of the workers of a consumer: it takes a job or several, acks them, and counts them once that is
// answered.
func (s *felixStream) newQueueWorker(ctx context.Context, index int) (Receive, error) {
	if index%s.config.Workers == 0 {
		c, err := s.subscriberClient(ctx, len(s.groups), false)
		if err != nil {
			return nil, err
		}
		// As many jobs wait at the consumer as are worked on.
		g, err := c.Group(s.name, benchGroup, client.Prefetch(min(2*s.config.Workers*s.config.AckBatch, 10_000)))
		if err != nil {
			return nil, err
		}
		s.groups = append(s.groups, g)
	}
	g := s.groups[len(s.groups)-1]
	if s.config.AckBatch > 1 {
		return newBatchWorker(g, s.config.AckBatch), nil
	}
	return func(ctx context.Context, handle func(Record)) error {
		for m, err := range g.Messages(ctx) {
			if err != nil {
				return err
			}
			taken := time.Now()
			if err := g.Ack(ctx, m); errors.Is(err, client.ErrStaleClaim) {
				continue // it took too long, and another consumer has it
			} else if err != nil {
				return err
			}
			handle(Record{Payload: m.Data, ReceivedAt: taken})
			return nil
		}
		return nil
	}, nil
}

// newBatchWorker takes up to most jobs and acks them together. One that another consumer has by now ends the run: nobody is
// told which.
func newBatchWorker(g *client.Group, maxJobs int) Receive {
	var claims []client.Claim
	return func(ctx context.Context, handle func(Record)) error {
		batchCtx, cancel := context.WithTimeout(ctx, ackBatchWait)
		defer cancel()
		claims = claims[:0]
		for m, err := range g.Messages(batchCtx) {
			if err != nil {
				if batchCtx.Err() == nil || ctx.Err() != nil {
					return err
				}
				break
			}
			if claims = append(claims, m); len(claims) == maxJobs {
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

// checkQueue wants each published job to be finished, a dead letter, or left.
func (s *felixStream) checkQueue(ctx context.Context, b *CheckCounts) error {
	shards, err := s.groups[0].Describe(ctx)
	if err != nil {
		return fmt.Errorf("the group cannot be asked what is left: %w", err)
	}
	source := int64(0)
	for _, shard := range shards {
		source += int64(shard.Tail)
		b.DeadLetters += int64(shard.DeadLetters)
		b.Remaining += int64(shard.Tail - shard.Committed)
	}
	if source != b.Finished+b.DeadLetters+b.Remaining {
		return fmt.Errorf("the stream has %d jobs, and the group %d: %d finished, %d dead letters, %d left",
			source, b.Finished+b.DeadLetters+b.Remaining, b.Finished, b.DeadLetters, b.Remaining)
	}
	return nil
}
