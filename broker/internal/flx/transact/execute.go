package transact

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/parallel"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
	"felix/core/silence"
	"felix/wal/record"
)

const (
	// writeTimeout limits an attempt up to its decision, and decisionTimeout limits the rest. Each exceeds the duration
	// of an election. The coordinator aborts the transaction after their sum. All three limits measure silence.
	writeTimeout    = 10 * time.Second
	decisionTimeout = 10 * time.Second
	// maxConcurrentWrites limits the goroutines of one attempt. Further participants wait.
	maxConcurrentWrites = 64
)

// A Result is the outcome of a request that has not failed.
type Result struct {
	IsCommitted bool
	// NewProducer is set if the request had no valid producer, and was therefore not executed.
	NewProducer string
}

// Execute runs the attempt, and blocks for at most writeTimeout and decisionTimeout together, unless slow
// replication prolongs them. A request without parts only makes the outcome of its sequence number final.
//
// After an error with service.KindTimeout, the attempt may have committed. After any other error, it never commits.
func (r *Request) Execute(ctx context.Context) (Result, error) {
	ctx, cancel := silence.WithTimeout(ctx, writeTimeout, r.linkSilence())
	defer cancel()
	join := participant.NewNativeJoin(r.batchShards())
	defer join.Close()
	t, hasCommitted, err := r.begin(ctx, join)
	switch {
	case errors.Is(err, txn.ErrUnknownProducer) && len(r.parts) > 0:
		return r.issueProducer(ctx)
	case errors.Is(err, txn.ErrUnknownProducer), errors.Is(err, txn.ErrFenced):
		return Result{}, errorf(service.KindInvalid, "producer %q has expired or has passed the sequence number %d; "+
			"start a new transaction", service.TruncateName(r.Producer), r.Sequence)
	case err != nil:
		return Result{}, notCommittedError(err)
	case hasCommitted || len(r.parts) == 0:
		return Result{IsCommitted: hasCommitted}, nil
	}
	err = join.Finish(ctx, r.Coordinator, t)
	if err == nil {
		err = r.writeParts(ctx, t)
	}
	err = r.decide(ctx, t, err)
	return Result{IsCommitted: err == nil}, err
}

// linkSilence returns the source that reports the slow replication of the parts.
func (r *Request) linkSilence() silence.Source {
	shards := make([]*shard.Shard, len(r.parts))
	for i, p := range r.parts {
		shards[i] = p.shard
	}
	return shard.SilenceOf(shards)
}

func (r *Request) begin(
	ctx context.Context, join *participant.NativeJoin,
) (t txn.Transaction, hasCommitted bool, err error) {
	namespace, name, _ := strings.Cut(r.Producer, "/")
	if record.CheckName("namespace", namespace) != nil || record.CheckName("producer", name) != nil {
		return t, false, txn.ErrUnknownProducer
	}
	t.Key = txn.Key{Tenant: r.Session.Tenant, Namespace: namespace, Name: name, IsNative: true}
	attempt := coordinator.Attempt{
		Key: t.Key, Principal: r.Session.Principal, Sequence: r.Sequence, Timeout: writeTimeout + decisionTimeout,
		OnProposed: func(id txn.ID) { join.Start(ctx, txn.Transaction{Key: t.Key, ID: id}) },
	}
	for _, p := range r.parts {
		attempt.Participants = append(attempt.Participants, p.participant)
	}
	t.ID, hasCommitted, err = r.Coordinator.Begin(ctx, attempt)
	return t, hasCommitted, err
}

func (r *Request) issueProducer(ctx context.Context) (Result, error) {
	namespace := r.parts[0].shard.Stream().Config.Namespace
	key, err := r.Coordinator.NewNativeKey(ctx, r.Session.Tenant, namespace, r.Session.Principal)
	if err != nil {
		return Result{}, notCommittedError(err)
	}
	return Result{NewProducer: key.Namespace + "/" + key.Name}, nil
}

// batchShards returns the shards that receive records.
func (r *Request) batchShards() []*shard.Shard {
	shards := make([]*shard.Shard, len(r.publishes))
	for i, p := range r.publishes {
		shards[i] = p.Shard
	}
	return shards
}

// writeParts returns nil once every participant has voted for t. After a failure, it starts no further write.
func (r *Request) writeParts(ctx context.Context, t txn.Transaction) error {
	errs := make([]error, len(r.parts))
	var hasFailed atomic.Bool
	parallel.ForEach(len(r.parts), maxConcurrentWrites, func(i int) {
		if hasFailed.Load() {
			return
		}
		errs[i] = r.write(ctx, t, &r.parts[i])
		if errs[i] != nil {
			hasFailed.Store(true)
		}
	})
	return cmp.Or(errs...)
}

func (r *Request) write(ctx context.Context, t txn.Transaction, p *part) error {
	if p.publish != nil {
		p.publish.Transaction = t.ID
		return r.Session.PublishAdmitted(ctx, p.publish)
	}
	err := queue.PrepareOffCore(ctx, p.shard, t, p.claims)
	if rejected, ok := errors.AsType[*queue.PrepareError](err); ok {
		return cmp.Or(service.GroupError(p.shard, rejected.Group, &rejected.Status), err)
	}
	return err
}

// decide commits t if writeErr is nil, and otherwise aborts it. It continues after the end of ctx, because readers
// wait for the decision.
func (r *Request) decide(ctx context.Context, t txn.Transaction, writeErr error) error {
	ctx, cancel := silence.WithTimeout(context.WithoutCancel(ctx), decisionTimeout, r.linkSilence())
	defer cancel()
	if writeErr != nil {
		// If this call fails, the next attempt or the timeout aborts t. Only this attempt could have committed it.
		_, _ = r.Coordinator.Decide(ctx, t, txn.Abort, true)
		return notCommittedError(writeErr)
	}
	stored, err := r.Coordinator.Decide(ctx, t, txn.Commit, true)
	if err != nil {
		return errorf(service.KindTimeout, "commit the transaction: %v; resend it to learn the outcome", err)
	}
	if stored != txn.Commit {
		return notCommittedError(errors.New("the coordinator has aborted it"))
	}
	return nil
}

// notCommittedError converts the failure of an attempt that will never commit. The unknown outcome of a single write
// does not matter then, so it becomes a temporary error.
func notCommittedError(err error) error {
	if e, ok := errors.AsType[*service.Error](err); ok {
		switch e.Kind {
		case service.KindOutcomeUnknown, service.KindLeaderLost, service.KindTimeout, service.KindInternal,
			service.KindNotLeader:
		default:
			return e
		}
	}
	kind := service.KindNoLeader
	switch {
	case errors.Is(err, txn.ErrQuotaReached):
		kind = service.KindQuotaExceeded
	case errors.Is(err, txnindex.ErrUnreadable):
		kind = service.KindDataLost
	}
	return errorf(kind, "this attempt of the transaction has no effect: %v", err)
}
