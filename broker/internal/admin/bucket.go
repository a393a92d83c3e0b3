package admin

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"felix/broker/api"
	"felix/broker/internal/objstore/bucket"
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

func (s *Server) registerBucketRoutes() {
	s.registerRoute("GET /v1/bucket", func(w http.ResponseWriter, r *http.Request) {
		writeJSON(w, http.StatusOK, s.config.Bucket.Report())
	})
	s.registerRoute("POST /v1/bucket/check", func(w http.ResponseWriter, r *http.Request) {
		w.(*auditWriter).isRead = true
		s.runBucketOperation(w, r, bucketCheckTimeout, s.config.Bucket.Check)
	})
	s.registerRoute("POST /v1/bucket/backup", s.withAudit("back_up_to_bucket", s.backUpToBucket))
	s.registerRoute("POST /v1/bucket/take-over", s.takeOverBucket)
	s.registerRoute("POST /v1/bucket/release", func(w http.ResponseWriter, r *http.Request) {
		s.runBucketOperation(w, r, bucketChangeTimeout, s.config.Bucket.Release)
	})
}

func (s *Server) backUpToBucket(w http.ResponseWriter, r *http.Request) {
	var body api.BucketBackupRequest
	if r.ContentLength != 0 && !readBody(w, r, &body) {
		return
	}
	s.runBucketOperation(w, r, bucketBackupTimeout, func(ctx context.Context) error {
		return s.config.Bucket.BackUp(ctx, body.Base)
	})
}

func (s *Server) takeOverBucket(w http.ResponseWriter, r *http.Request) {
	var body api.BucketTakeOverRequest
	if r.ContentLength != 0 && !readBody(w, r, &body) {
		return
	}
	s.runBucketOperation(w, r, bucketChangeTimeout, func(ctx context.Context) error {
		return s.config.Bucket.TakeOver(ctx, body.Force)
	})
}

// runBucketOperation runs operation for at most timeout, and responds with its error or with the state of the bucket.
func (s *Server) runBucketOperation(
	w http.ResponseWriter, r *http.Request, timeout time.Duration, operation func(context.Context) error,
) {
	if !s.config.Bucket.IsConfigured() {
		writeError(w, http.StatusConflict, api.CodeConflict,
			"this broker has no object store; restart it with --object-store URL")
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), timeout)
	defer cancel()
	stop := context.AfterFunc(s.shutdownCtx, cancel)
	defer stop()
	// The connection's usual deadlines would cancel the request. Setting them fails only if the client has disconnected.
	deadline, _ := ctx.Deadline()
	conn := http.NewResponseController(w)
	_ = conn.SetReadDeadline(time.Time{})
	_ = conn.SetWriteDeadline(deadline.Add(responseTimeout))

	err := operation(ctx)
	switch {
	case err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded):
		writeFailure(w, fmt.Errorf("no result within %v: %w", timeout, err))
	case errors.Is(err, bucket.ErrUnconfirmed):
		writeError(w, http.StatusServiceUnavailable, api.CodeUnavailable, err.Error())
	case errors.Is(err, bucket.ErrRejected), errors.Is(err, bucket.ErrNotOwner):
		writeError(w, http.StatusConflict, api.CodeConflict, err.Error())
	default:
		writeResult(w, s.config.Bucket.Report(), err)
	}
}
