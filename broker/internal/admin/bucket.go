package admin

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/rest"
)

const (
	// bucketCheckTimeout ends a check of a hanging store before the CLI's usual limit of 10 s.
	bucketCheckTimeout = 8 * time.Second
	// bucketChangeTimeout limits a take-over or a release.
	bucketChangeTimeout = time.Minute
	// bucketBackupTimeout limits the wait for a requested backup, which can include an upload of all local data.
	// The backup continues afterwards.
	bucketBackupTimeout = time.Hour
)

// Bucket reports and manages the cluster's use of its object store. Except for Report, the methods wait for the store,
// and may be called only if IsConfigured returns true.
type Bucket interface {
	// Report describes the bucket without blocking.
	Report() api.Bucket
	// IsConfigured reports whether this broker has an object store.
	IsConfigured() bool
	// Check tests this broker's access, and that no other cluster owns the prefix.
	Check(context.Context) error
	// BackUp stores a restore point. With base, the point depends on no earlier backup.
	BackUp(ctx context.Context, base bool) error
	// TakeOver makes this cluster the owner of the prefix. The catalog audits the change.
	TakeOver(ctx context.Context, force bool) error
	// Release allows the deletion of the objects of earlier timelines. The catalog audits the change.
	Release(context.Context) error
}

func (s *Server) getBucket(*web.Request, rest.None) (api.Bucket, error) {
	return s.config.Bucket.Report(), nil
}

func (s *Server) checkBucket(r *web.Request, _ rest.None) (api.Bucket, error) {
	r.Writer.IsRead = true
	return s.runBucketOperation(r, bucketCheckTimeout, s.config.Bucket.Check)
}

func (s *Server) releaseBucket(r *web.Request, _ rest.None) (api.Bucket, error) {
	return s.runBucketOperation(r, bucketChangeTimeout, s.config.Bucket.Release)
}

func (s *Server) backUpToBucket(r *web.Request, body api.BucketBackupRequest) (api.Bucket, error) {
	return s.runBucketOperation(r, bucketBackupTimeout, func(ctx context.Context) error {
		return s.config.Bucket.BackUp(ctx, body.Base)
	})
}

func (s *Server) takeOverBucket(r *web.Request, body api.BucketTakeOverRequest) (api.Bucket, error) {
	return s.runBucketOperation(r, bucketChangeTimeout, func(ctx context.Context) error {
		return s.config.Bucket.TakeOver(ctx, body.Force)
	})
}

// runBucketOperation runs operation for at most timeout, and returns its error or the state of the bucket.
func (s *Server) runBucketOperation(
	r *web.Request, timeout time.Duration, operation func(context.Context) error,
) (api.Bucket, error) {
	if !s.config.Bucket.IsConfigured() {
		return api.Bucket{}, web.NewError(http.StatusConflict, api.CodeConflict,
			"this broker has no object store; restart it with --object-store URL")
	}
	ctx, cancel := context.WithTimeout(r.Context(), timeout)
	defer cancel()
	stop := context.AfterFunc(r.Listener.Shutdown, cancel)
	defer stop()
	// The connection's usual deadlines would cancel the request. Setting them fails only if the client has disconnected.
	deadline, _ := ctx.Deadline()
	conn := http.NewResponseController(r.Writer)
	_ = conn.SetReadDeadline(time.Time{})
	_ = conn.SetWriteDeadline(deadline.Add(web.ResponseTimeout))

	err := operation(ctx)
	switch {
	case err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded):
		return api.Bucket{}, fmt.Errorf("no result within %v: %w", timeout, err)
	case errors.Is(err, bucket.ErrUnconfirmed):
		return api.Bucket{}, web.NewError(http.StatusServiceUnavailable, api.CodeUnavailable, err.Error())
	case errors.Is(err, bucket.ErrRejected), errors.Is(err, bucket.ErrNotOwner):
		return api.Bucket{}, web.NewError(http.StatusConflict, api.CodeConflict, err.Error())
	default:
		return s.config.Bucket.Report(), err
	}
}
