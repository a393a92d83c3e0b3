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

// gatherTime is how long a worker waits for the jobs that it acks together.
const gatherTime = 10 * time.Millisecond

// worker is one of the workers of a consumer: it takes a job or several, acks them, and counts them once that is
// answered.
func (s *felixStream) worker(ctx context.Context, index int) (Receive, error) {
	if index%s.config.Workers == 0 {
		c, err := s.reader(ctx, len(s.groups), false)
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
		return gather(g, s.config.AckBatch), nil
	}
	return func(ctx context.Context, take func(Record)) error {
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
			take(Record{Payload: m.Data, Taken: taken})
			return nil
		}
		return nil
	}, nil
}

// gather takes up to most jobs and acks them together. One that another consumer has by now ends the run: nobody is
// told which.
func gather(g *client.Group, most int) Receive {
	var claims []client.Claim
	return func(ctx context.Context, take func(Record)) error {
		soon, cancel := context.WithTimeout(ctx, gatherTime)
		defer cancel()
		claims = claims[:0]
		for m, err := range g.Messages(soon) {
			if err != nil {
				if soon.Err() == nil || ctx.Err() != nil {
					return err
				}
				break
			}
			if claims = append(claims, m); len(claims) == most {
				break
			}
		}
		taken := time.Now()
		if err := g.Ack(ctx, claims...); err != nil {
			return err
		}
		for i := range claims {
			take(Record{Payload: claims[i].Data, Taken: taken})
		}
		return nil
	}
}

// checkQueue wants each published job to be finished, a dead letter, or left.
func (s *felixStream) checkQueue(ctx context.Context, b *Books) error {
	shards, err := s.groups[0].Describe(ctx)
	if err != nil {
		return fmt.Errorf("the group cannot be asked what is left: %w", err)
	}
	source := int64(0)
	for _, shard := range shards {
		source += int64(shard.Tail)
		b.DeadLetters += int64(shard.DeadLetters)
		b.Left += int64(shard.Tail - shard.Committed)
	}
	if source != b.Finished+b.DeadLetters+b.Left {
		return fmt.Errorf("the stream has %d jobs, and the group %d: %d finished, %d dead letters, %d left",
			source, b.Finished+b.DeadLetters+b.Left, b.Finished, b.DeadLetters, b.Left)
	}
	return nil
}
