package service

import (
	"fmt"
	"strings"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/cache"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/wal/record"
)

// A ErrorKind classifies an Error, so that a protocol can map it to one of its codes. Unless its
// comment states otherwise, a kind means that the request had no effect.
type ErrorKind uint8

// The kinds of Error.
const (
	KindInvalid         ErrorKind = iota // the request is malformed or can never succeed
	KindUnauthenticated                  // the credentials are invalid
	KindForbidden                        // the client lacks a permission
	KindRevoked                          // the session's credentials were revoked
	KindSessionExpired                   // the session has expired; the client must authenticate again
	KindNotFound                         // the stream or cache does not exist
	KindGroupDeleted                     // the consumer group was deleted
	KindLimitExceeded                    // a limit on the number or size of objects was reached
	KindOverloaded                       // the broker lacks a resource for now
	KindQueueFull                        // the request waited too long for a slot or for its shard
	KindQuotaExceeded                    // the tenant has exhausted a rate or storage quota
	KindStorageFailed                    // the shard's log has stopped after a disk error
	KindOutcomeUnknown                   // the disk failed during the write, which may have been stored
	KindDataLost                         // corruption has destroyed data that the request needs
	KindNotLeader                        // another broker leads the shard
	KindNoLeader                         // the shard has no leader at the moment
	KindLeaderLost                       // the leader changed; the request may have been applied
	KindTimeout                          // the shard did not respond in time and may still apply the request
	KindNotDelivered                     // the record has not been delivered to the consumer group yet
	KindStaleDelivery                    // the delivery that the request names is no longer current
	KindInternal                         // the shard reported an unexpected outcome; the effect is unknown

	// NumErrorKinds is the number of kinds.
	NumErrorKinds
)

// An Error is the reason why a request was rejected or failed.
type Error struct {
	Kind ErrorKind
	// Message is meant for the client and includes the remedy, if there is one.
	Message string
	// RetryAfter is the least time that the client should wait before it retries, or zero.
	RetryAfter time.Duration
	// Shard is the shard that another broker leads. It is set only for KindNotLeader.
	Shard *shard.Shard
	// IsTooLarge is set with KindInvalid if a record or batch is too large for its readers.
	IsTooLarge bool
}

// Error returns e.Message.
func (e *Error) Error() string { return e.Message }

const (
	// StorageRetryDelay is the RetryAfter of errors that report a lack of storage. Free space and
	// storage quotas are checked about this often.
	StorageRetryDelay = time.Second
	// leaderRetryDelay is the RetryAfter of KindNoLeader.
	leaderRetryDelay = 100 * time.Millisecond
)

// ErrSessionExpired is returned for every request of a session whose credentials have expired.
var ErrSessionExpired = &Error{
	Kind: KindSessionExpired, Message: "the session has expired; authenticate again on a new stream",
}

func errorf(kind ErrorKind, format string, args ...any) *Error {
	return &Error{Kind: kind, Message: fmt.Sprintf(format, args...)}
}

// retryAfter sets e.RetryAfter and returns e.
func (e *Error) retryAfter(d time.Duration) *Error {
	e.RetryAfter = d
	return e
}

// NotFound returns the error for a missing object; noun is "stream" or "cache". Published tools
// match the first three words of the message.
func NotFound(noun, tenant, namespace, name string) error {
	return errorf(KindNotFound, "%s not found: %s/%s/%s; create it first",
		noun, TruncateName(tenant), TruncateName(namespace), TruncateName(name))
}

// TruncateName cuts text from a client to the length of the longest valid name, so that an error
// message that quotes it stays small.
func TruncateName[S ~string | ~[]byte](text S) string {
	if len(text) <= record.MaxStreamNameBytes {
		return string(text)
	}
	return strings.ToValidUTF8(string(text[:record.MaxStreamNameBytes]), "") + "..."
}

func shardName(s *shard.Shard) string { return s.Stream().ShardName(s.Index()) }

// TimeoutError returns the error for a request to which the shard has not responded within timeout.
func TimeoutError(s *shard.Shard, timeout time.Duration) error {
	return errorf(KindTimeout, "%s did not respond within %s; the request may still be applied",
		shardName(s), timeout)
}

// AppendError returns the *Error for the outcome of a completed append, or nil if its records are
// stored. A protocol that offers idempotent or conditional appends handles their outcomes itself.
func AppendError(a *shard.Append) error {
	switch a.Outcome {
	case model.Appended, model.Duplicate:
		return nil
	case model.Overloaded:
		return errorf(KindQueueFull, "publish queue full: the shard is waiting for a slow subscriber "+
			"or for its log; nothing was stored, try again")
	case model.DiskFull:
		if overrun := a.Shard.Durable().Overrun(); overrun != nil && overrun.RejectsAppends {
			return errorf(KindOverloaded, "%s keeps too much of the disk, because %s; nothing was stored, and writes "+
				"resume automatically; see `felix doctor`", shardName(a.Shard),
				health.DescribeHold(string(overrun.Cause))).retryAfter(StorageRetryDelay)
		}
	case model.TooLarge:
		return errorf(KindInvalid, "a batch of %d bytes exceeds the largest log entry; publish smaller batches",
			len(a.Records))
	case model.IDMemoryFull:
		tenant := a.Shard.Tenant()
		return errorf(KindOverloaded, "message ID memory limit reached in %s, and nothing was stored: tenant %s has "+
			"used up its share of the %d MiB for state (state_memory); try again when older IDs have expired, "+
			"shorten the stream's deduplication window, or ask the operator to raise memory_budget",
			shardName(a.Shard), tenant.Name, tenant.StateLimitBytes()>>20).retryAfter(StorageRetryDelay)
	}
	return ShardError(a.Outcome, a.Shard)
}

// CacheError returns the *Error for the outcome of a completed cache request, or nil if it
// succeeded. A protocol that offers idempotent writes handles their outcomes itself.
func CacheError(r *cache.Request) error {
	switch r.Outcome {
	case model.Succeeded:
		return nil
	case model.Overloaded:
		return errorf(KindQueueFull, "the shard's log is busy; nothing was changed, try again")
	case model.PossiblyStale:
		return errorf(KindDataLost, "%s lost updates to disk corruption, so the value of this key may "+
			"be stale; put or delete the key, or delete the counter, to use it again", shardName(r.Shard))
	case model.TooLarge:
		return errorf(KindInvalid, "a value of %d bytes exceeds the largest log entry", len(r.Value))
	case model.CounterOverflow:
		return errorf(KindInvalid, "adding %d would overflow the 64-bit counter; it was not changed", r.Delta)
	}
	return ShardError(r.Outcome, r.Shard)
}

// GroupError returns the *Error for the outcome of a group request that s has completed, or nil if
// it succeeded.
func GroupError(s *shard.Shard, group string, r *queue.Status) error {
	if err := subscriptionError(s, group, r); err != nil {
		return err
	}
	fail := func(kind ErrorKind, format string, args ...any) error {
		return errorf(kind, "group %s, %s: %s", group, shardName(s), fmt.Sprintf(format, args...))
	}
	switch r.Outcome {
	case model.Succeeded:
		return nil
	case model.OffsetOutOfRange:
		return fail(KindInvalid, "offset %d is outside of the log, which has offsets from %d to below %d",
			r.RejectedOffset, r.OldestOffset, r.Tail)
	case model.NotDelivered:
		return fail(KindNotDelivered, "offset %d has not been delivered; the next delivery starts at %d, "+
			"so poll first", r.RejectedOffset, r.NextOffset)
	case model.StaleClaim:
		return fail(KindStaleDelivery,
			"delivery %d of offset %d is no longer current: the record was finished, returned or redelivered",
			r.StaleDelivery, r.RejectedOffset)
	case model.GroupNotFound:
		return fail(KindGroupDeleted,
			"the group was deleted; create it again, or start a new consumer to read from the oldest record")
	case model.GroupBusy:
		return fail(KindInvalid, "the ordering cannot change to key while records are in flight or delayed; "+
			"let the consumers finish these records and stop, or seek the group, and then try again")
	case model.TierUnavailable:
		return fail(KindStorageFailed, "offset %d: %v", r.RejectedOffset, model.ErrTierUnavailable)
	case model.TierLost:
		return fail(KindDataLost, "offset %d: %v", r.RejectedOffset, model.ErrTierLost)
	case model.DeadLetterNotFound:
		return fail(KindInvalid, "offset %d is not a dead letter; list the dead letters first", r.RejectedOffset)
	case model.TooManyGroups:
		if r.GroupsPerCoreLimit > 0 {
			return fail(KindLimitExceeded,
				"the shards on this shard's core have reached their limit of %d groups in total; "+
					"delete unused groups of any stream, or add cores", r.GroupsPerCoreLimit)
		}
		return fail(KindLimitExceeded, "the shard has reached its limit of %d groups; delete unused groups",
			queue.LimitsOf(s).MaxPerShard)
	case model.GroupQuotaReached:
		return fail(KindLimitExceeded, "tenant %s has reached its quota of %d groups; delete unused groups, "+
			"or ask the operator to raise the quota", s.Tenant().Name, s.Tenant().Limit(quota.Groups))
	case model.GroupMemoryFull:
		return fail(KindLimitExceeded, "no new group can be added: %s", stateMemoryAdvice(s.Tenant()))
	case model.DeadLettersFull:
		if limit := s.Tenant().Limit(quota.StoredBytes); limit > 0 {
			return fail(KindLimitExceeded, "the dead letters have reached the tenant's storage quota of %d bytes or "+
				"the group's limit of %d bytes; discard or redrive some", limit, queue.LimitsOf(s).DeadLetterBytes)
		}
		if s.Tenant().Limit(quota.DeadLetterBytes) > 0 {
			return fail(KindLimitExceeded, "the dead letters have reached the tenant's fair share of the disk or "+
				"their limit of %d bytes; discard or redrive some", queue.LimitsOf(s).DeadLetterBytes)
		}
		return fail(KindLimitExceeded, "the dead letters have reached their limit of %d bytes; "+
			"discard or redrive some", queue.LimitsOf(s).DeadLetterBytes)
	case model.DiskFull:
		return errorf(KindOverloaded, "group %s, %s: the broker's disk is full, so the group cannot record this "+
			"request and nothing was changed; the group continues once there is space; see `felix doctor`",
			group, shardName(s)).retryAfter(StorageRetryDelay)
	case model.Overloaded:
		return fail(KindOverloaded, "the shard's log is busy; nothing was changed, try again")
	}
	return ShardError(r.Outcome, s)
}

// stateMemoryAdvice describes the limit of memory for state, for an error message. It gives the limit
// and not the usage, because another broker may have rejected the request.
func stateMemoryAdvice(tenant *quota.Tenant) string {
	return fmt.Sprintf("tenant %s has used up its share of the %d MiB for keys, groups and shards (state_memory); "+
		"delete keys, groups or streams, or ask the operator to raise memory_budget", tenant.Name, tenant.StateLimitBytes()>>20)
}

// ShardError returns the *Error for a failure that any kind of request to s can have, such as a full
// disk or a change of leader. It never returns nil.
func ShardError(outcome model.Outcome, s *shard.Shard) error {
	switch outcome {
	case model.StreamDeleted:
		config := &s.Stream().Config
		return NotFound(config.Kind.Noun(), config.Tenant, config.Namespace, config.Name)
	case model.DiskFull:
		return errorf(KindOverloaded, "the broker's disk is full and nothing was appended; free disk "+
			"space or delete records, and writes resume automatically").retryAfter(StorageRetryDelay)
	case model.KeyMemoryFull:
		return errorf(KindOverloaded, "key memory limit reached, so no new key can be added: %s",
			stateMemoryAdvice(s.Tenant())).retryAfter(StorageRetryDelay)
	case model.KeyQuotaReached:
		return errorf(KindLimitExceeded, "tenant %s has reached its quota of %d keys, so no new key can be added; "+
			"delete keys, let them expire, or ask the operator to raise the quota", s.Tenant().Name, s.Tenant().Limit(quota.Keys))
	case model.StorageFailed:
		return errorf(KindStorageFailed, "the shard's log stopped after a disk error and nothing was "+
			"appended; check the broker's log, then restart the broker to recover from disk")
	case model.OutcomeUnknown:
		return errorf(KindOutcomeUnknown, "the disk failed during the write; whether the write was "+
			"stored is unknown until the next start of the broker")
	case model.NotLeader:
		return &Error{Kind: KindNotLeader, Message: "another broker serves " + shardName(s), Shard: s}
	case model.NoLeader:
		return errorf(KindNoLeader, "%s: %v", shardName(s), route.ErrNoLeader).retryAfter(leaderRetryDelay)
	case model.LeaderLost:
		return errorf(KindLeaderLost, "the leader of %s failed or lost its quorum during the request", shardName(s))
	case model.Forbidden:
		return errorf(KindForbidden, "the leader of %s denied the request: the permission was removed", shardName(s))
	}
	// The outcome of a forwarded request comes from another broker, so this is not a local bug.
	return errorf(KindInternal, "%s: the request ended with the unexpected outcome %s; check that all "+
		"brokers run the same version", shardName(s), outcome)
}
