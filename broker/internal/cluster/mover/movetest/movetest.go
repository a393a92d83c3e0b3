package movetest

import (
	"context"
	"fmt"
	"strings"
	"time"

	"felix/broker/internal/catalog"
)

const (
	maxAttempts  = 10
	pollInterval = 5 * time.Millisecond
)

// Complete moves a shard and blocks until c has switched it to the new lane, or until ctx ends.
//
// A broker rolls a move back if the shard is paused for too long, which depends on the machine's load.
// Complete then tries again, as the error tells an operator to do. Any other rollback is an error. The
// cluster simulator checks the length of the pause on a virtual clock.
func Complete(ctx context.Context, c *catalog.Catalog, request catalog.MoveRequest) error {
	for attempt := 1; ; attempt++ {
		move, err := c.Moves.Start(ctx, request)
		if err != nil {
			return err
		}
		cause, err := awaitEnd(ctx, c, move)
		if cause == "" {
			return err
		}
		if !strings.Contains(cause, "the shard was paused for more than") || attempt == maxAttempts {
			return fmt.Errorf("move %s: attempt %d was rolled back: %s", move, attempt, cause)
		}
	}
}

// awaitEnd waits for the end of a move. It returns the cause of the rollback, or "" after a switch.
func awaitEnd(ctx context.Context, c *catalog.Catalog, move catalog.Move) (cause string, err error) {
	for {
		if move.Stream.Shards()[move.Shard].Placement().LastMove >= move.Generation {
			for _, m := range c.Moves.Finished() {
				if m.Stream == move.Stream && m.Shard == move.Shard && m.Generation == move.Generation {
					return m.Error, nil
				}
			}
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
			return "", fmt.Errorf("move %s: %w", move, ctx.Err())
		}
	}
}
