package restore

import (
	"context"
	"errors"
	"iter"
	"time"

	"felix/broker/internal/objstore"
	"felix/core/pace"
)

// The pause between attempts doubles, and adds up to 12.7 s.
const (
	maxAttempts     = 8
	firstRetryPause = 100 * time.Millisecond
)

// A retryingStore repeats failed reads, so that one failure among thousands of requests does not restart a restore.
type retryingStore struct{ objstore.Store }

func (s retryingStore) Get(ctx context.Context, key string, offset, length int64) (data []byte, err error) {
	err = retry(ctx, func() error {
		data, err = s.Store.Get(ctx, key, offset, length)
		return err
	})
	return data, err
}

func (s retryingStore) List(ctx context.Context, prefix string) iter.Seq2[objstore.Object, error] {
	return func(yield func(objstore.Object, error) bool) {
		lastKey := ""
		err := retry(ctx, func() error {
			resumeAfter := lastKey
			for object, err := range s.Store.List(ctx, prefix) {
				if err != nil {
					return err
				}
				if object.Key <= resumeAfter {
					continue
				}
				lastKey = object.Key
				if !yield(object, nil) {
					break
				}
			}
			return nil
		})
		if err != nil {
			yield(objstore.Object{}, err)
		}
	}
}

func retry(ctx context.Context, request func() error) error {
	return retryIf(ctx, request, func(err error) bool {
		return !errors.Is(err, objstore.ErrNotFound) && !errors.Is(err, objstore.ErrNoBucket)
	})
}

// RetryPastProxy repeats requests for about 13 s while something other than the store responds to them. It returns
// other errors at once, such as those of a wrong URL or credential.
func RetryPastProxy(ctx context.Context, requests func() error) error {
	return retryIf(ctx, requests, func(err error) bool { return errors.Is(err, objstore.ErrForeignResponse) })
}

func retryIf(ctx context.Context, request func() error, isTransient func(error) bool) error {
	for attempt := 1; ; attempt++ {
		err := request()
		if err == nil || !isTransient(err) || attempt == maxAttempts {
			return err
		}
		if !pace.Sleep(ctx, firstRetryPause<<(attempt-1)) {
			return ctx.Err()
		}
	}
}
