package compaction

import (
	"context"
	"errors"
	"time"

	"felix/core/pace"
	"felix/wal"
)

// A write waits three seconds for space. A lane retries the creation of a segment several times a second.
const spaceAttempts, spaceRetryInterval = 60, 50 * time.Millisecond

// awaitSpace repeats a write while the disk is full. A pass can outrun the lane, which frees the replaced data in the
// background. If the pass failed then, the next pass would copy the history again and never reach the dirty records.
func awaitSpace[T any](ctx context.Context, write func() (T, error)) (T, error) {
	for attempt := 1; ; attempt++ {
		result, err := write()
		if !errors.Is(err, wal.ErrDiskFull) || attempt == spaceAttempts || !pace.Sleep(ctx, spaceRetryInterval) {
			return result, err
		}
	}
}
