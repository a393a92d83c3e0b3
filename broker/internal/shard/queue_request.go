package shard

import (
	"cmp"
	"context"
	"time"

	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/route"
	"felix/core"
	"felix/fanout"
	"felix/netio/flow"
	"felix/wal/record"
)

// GroupOp is the operation of a GroupRequest. The numbers are sent between brokers and must not
// change.
type GroupOp uint8

const (
	GroupPoll       GroupOp = 0 // lease records
	GroupAck        GroupOp = 1 // settle the record at Offset
	GroupNack       GroupOp = 2 // redeliver the record after Delay
	GroupExtend     GroupOp = 3 // renew the record's lease for Delay from now
	GroupDeadLetter GroupOp = 4 // move the record to the dead letters
	// GroupReturnClaims takes back Claims that never reached the consumer, without counting an
	// attempt.
	GroupReturnClaims GroupOp = 5
	GroupSettle       GroupOp = 6 // apply Settlements
	// GroupLeave reports that a member has closed. Its prefetched records are released, and the
	// attempts that it had started fail.
	GroupLeave             GroupOp = 7
	GroupListDeadLetters   GroupOp = 8  // list the group's dead letters
	GroupDiscardDeadLetter GroupOp = 9  // delete the dead letter at Offset
	GroupRedrive           GroupOp = 10 // redeliver the dead letter at Offset, with its attempts reset
	GroupSeek              GroupOp = 11 // move the group's position to Start
	GroupDescribe          GroupOp = 12 // return the group's state in Info
	GroupConfigure         GroupOp = 13 // set the group's configuration to Config
	GroupDelete            GroupOp = 14 // delete the group and its dead letters
	groupSkipLost          GroupOp = 15 // settle Claims whose records cannot be read
	groupUnusedOp          GroupOp = 16 // never sent; rejected from peers
	// GroupStartAttempt reports that the application has received a prefetched record, which counts
	// an attempt. It is valid only in a GroupSettlement.
	GroupStartAttempt GroupOp = 17
	// GroupReleasePrefetched gives back a prefetched record without counting an attempt. It is
	// valid only in a GroupSettlement.
	GroupReleasePrefetched GroupOp = 18
	// GroupReleaseAllPrefetched gives back all prefetched records of a member without counting
	// attempts.
	GroupReleaseAllPrefetched GroupOp = 19
	GroupDisconnect           GroupOp = 20 // the member has lost its connection but keeps its leases
	GroupWatch                GroupOp = 21 // wait for a seek, a loss of records or the deletion of the group
	groupDeclineOffer         GroupOp = 22 // make OfferedRecords available to other polls
	// SubscriptionOpen makes MemberID the subscriber of a named subscription, whose position is created
	// at Start if it is missing.
	SubscriptionOpen GroupOp = 23
	// SubscriptionCommit advances the position of the subscriber MemberID to Start.Offset.
	SubscriptionCommit GroupOp = 24
)

// MaxPollRecords is the maximum number of records in a poll's response. The response is also
// limited to logread.MaxPageBytes, unless it consists of a single larger record.
const MaxPollRecords = 1000

// MaxRetryDelays is the maximum length of GroupConfig.RetryDelays.
const MaxRetryDelays = queue.MaxRetryDelays

// GroupConfig holds the settings that a consumer group can override.
type GroupConfig = queue.Config

// A GroupRequest is an operation on a consumer group of a durable shard. The caller sets the request
// fields, passes it to Shard.SubmitGroup, and must not access it again until Done is called, except
// to pass it to Shard.CancelPoll. After Done and Release, the caller may overwrite the request and
// its Claims, so a task that runs later must have copies (see followUp). Administrative requests are
// sent between brokers as JSON, and the requests of consumers as in queue_frames.go.
type GroupRequest struct {
	Op    GroupOp        `json:"op,omitzero"`
	Group string         `json:"group,omitzero"` // must pass record.CheckStoredGroupName
	Done  GroupCompleter `json:"-"`
	// ForwardToLeader relays the request to the leader of the current shard if this shard is not served
	// here. It may be set only for the operations in forwardedGroupOps, which are safe to repeat.
	ForwardToLeader bool `json:"-"`
	// CallerIdentity identifies the client of a relayed request, as ForwardState.CallerIdentity does.
	CallerIdentity []byte `json:"-"`

	// Offset is the record to which a single-record operation applies.
	Offset record.Offset `json:"offset,omitzero"`
	// Attempts identifies a delivery by its attempt number. Ack, Nack, Extend and DeadLetter fail with
	// StaleClaim unless it is the record's latest attempt. Nack and Extend also require an unexpired
	// lease. Zero matches any delivery, except for Extend.
	Attempts uint32 `json:"attempts,omitzero"`
	// DeliveryID identifies a delivery by the unique ID that its poll returned in this field. Ack, Nack,
	// Extend and DeadLetter succeed until the record is redelivered, and then fail with StaleClaim.
	// If it is zero, Attempts applies instead.
	DeliveryID uint64 `json:"delivery,omitzero"`
	// Resent marks a retry. A resent Ack or DeadLetter with a DeliveryID succeeds if the record is
	// already settled or dead-lettered, because the first try may have done that. Without Resent it
	// fails with StaleClaim.
	Resent bool `json:"resent,omitzero"`
	// Delay is the lease duration for Poll and Extend, and the redelivery delay for Nack. It is capped
	// at GroupLimits.MaxVisibility. Zero means the group's or the broker's lease time for Poll, and the group's retry
	// delay for Nack.
	Delay time.Duration `json:"delay_ns,omitzero"`

	// MaxRecords limits the records of a Poll, up to MaxPollRecords. With zero, the Poll claims
	// nothing and only notifies the member, in OfferedRecords, when records are available.
	MaxRecords int `json:"max_records,omitzero"`
	// Wait makes a Poll or Watch wait until it has a result or CancelPoll is called.
	Wait bool `json:"wait,omitzero"`
	// MaxBytes is the approximate size limit of a Poll's records. logread.MaxPageBytes is the default and
	// the maximum. A single larger record is still delivered.
	MaxBytes int `json:"max_bytes,omitzero"`
	// HoldsOtherRecords reports that the polling member has unsettled records. It then does not
	// receive a record's last attempt, which is delivered alone.
	HoldsOtherRecords bool `json:"busy,omitzero"`
	// MemberID is the consumer's ID from GroupMemberID, or 0 for an anonymous consumer. For Extend it is
	// the new lease holder, and 0 keeps the current holder.
	MemberID uint32 `json:"member,omitzero"`
	// ReclaimLeases makes the member's first Poll on ConnectionID receive the records that it leased on
	// earlier connections.
	ReclaimLeases bool   `json:"reclaim,omitzero"`
	ConnectionID  uint64 `json:"connection,omitzero"`
	// Prefetch makes the deliveries of a Poll count as attempts only after GroupStartAttempt. Their retries
	// use the default backoff.
	Prefetch bool `json:"prefetch,omitzero"`

	// MustExist makes a Poll or Watch fail with GroupNotFound instead of creating a missing group.
	MustExist bool `json:"must_exist,omitzero"`
	// RevokedBelowSequence reports that a committed seek has revoked all deliveries with a lower
	// DeliverySequence. A Watch passes the last value that its caller has seen and returns the
	// current value. With Wait, it waits for a higher value.
	RevokedBelowSequence uint64 `json:"revoked_below,omitzero"`
	// Loss is the last value that the caller of a Watch has reported to its consumer. The Watch replaces it if the group
	// has lost records since then. Both apply only with WatchesLoss.
	Loss        GroupLoss `json:"-"`
	WatchesLoss bool      `json:"-"`

	Start          record.Start `json:"start,omitzero"`  // for Seek: the new position
	OnlyIfNewGroup bool         `json:"if_new,omitzero"` // for Seek: leave an existing group unchanged

	Config GroupConfig `json:"config,omitzero"` // for Configure

	// PrincipalID identifies the client of a SubscriptionOpen or SubscriptionCommit, or is 0 without authentication.
	// The request fails with Forbidden if the subscription has another owner, unless IgnoreOwner is set.
	PrincipalID uint64 `json:"principal,omitzero"`
	IgnoreOwner bool   `json:"ignore_owner,omitzero"`

	Settlements []GroupSettlement `json:"settlements,omitzero"` // for Settle; applied in order

	// Response fields follow.

	// Outcome is the result. The group is unchanged unless it is Succeeded, OutcomeUnknown or LeaderLost.
	Outcome model.Outcome `json:"outcome,omitzero"`
	// Claims lists the offsets that a Poll leased. RecordsInMemory and RecordsOffCore return the records.
	Claims []GroupClaim `json:"claims,omitzero"`
	// DeliverySequence is the changelog offset of a Poll's delivery. Comparing it with
	// RevokedBelowSequence shows whether a seek has revoked the delivery.
	DeliverySequence uint64 `json:"sequence,omitzero"`
	// FirstNewOffset is the offset from which on the records of a Poll are delivered for the first time.
	// Records below it may be redeliveries.
	FirstNewOffset record.Offset `json:"first_new,omitzero"`
	// OfferedRecords is set in the response to a Poll with MaxRecords 0. It is the number of
	// records that are set aside for the member to claim. The Poll that claims them passes the
	// number back, which ends the reservation.
	OfferedRecords int `json:"offered,omitzero"`
	// SoloDeliveryPending tells a member that holds other records that a record is waiting for its
	// last attempt. That attempt is delivered alone, to a member with no other records, because the
	// record may crash the consumer.
	SoloDeliveryPending bool `json:"solo_pending,omitzero"`
	// SoloDeliveryReserved asks the member to finish its records and then poll for the record that
	// must be delivered alone. It is also set with the delivery of that record.
	SoloDeliveryReserved bool `json:"solo_reserved,omitzero"`
	// DeadLetters is the result of GroupListDeadLetters, in offset order.
	DeadLetters []DeadLetter `json:"dead_letters,omitzero"`
	// Applied reports that a Seek moved the group, that a Delete found the group, or that a Discard
	// or Redrive found the dead letter.
	Applied bool `json:"applied,omitzero"`
	// Position is the group's position after a Seek. With NotDelivered it is the first undelivered offset.
	Position record.Offset `json:"position,omitzero"`
	// GrantedDelay is the delay that an Extend or Nack actually applied.
	GrantedDelay time.Duration `json:"granted_delay_ns,omitzero"`
	// Info is the result of Describe.
	Info GroupInfo `json:"info,omitzero"`
	// OldestOffset and Tail are set with OffsetOutOfRange. The shard has the offsets [OldestOffset, Tail).
	OldestOffset record.Offset `json:"oldest,omitzero"`
	Tail         record.Offset `json:"tail,omitzero"`

	// GroupsPerCoreLimit is set with TooManyGroups. It is GroupLimits.MaxPerCore if the core's
	// limit was reached, and 0 if the shard's limit was reached.
	GroupsPerCoreLimit int `json:"core_limit,omitzero"`

	// NeedsDiskRead reports that a Poll's records must be fetched with RecordsOffCore, because some are
	// not in memory. MemoryBytes is an upper bound on the size of the records that are in memory.
	NeedsDiskRead bool `json:"needs_read,omitzero"`
	MemoryBytes   int  `json:"memory_bytes,omitzero"`

	shard            *Shard
	forwardedRecords []GroupRecord // the records of a forwarded poll, as read by the leader
	// holds one unit of Host.forwardedPolls until Release; may be nil
	forwardPermit   *flow.Share
	relay           *route.Relay      // not nil while the request is being relayed
	frames          []*fanout.Frame   // hold the records of Claims until Release
	deadRecord      *queue.DeadRecord // the record to dead-letter, once it has been read
	isOversized     bool              // the record is dead-lettered because its consumer cannot receive it
	deadLetterBytes int               // the part of deadLetterQueue.uncommittedBytes that belongs to this request
	readErr         error             // the error of reading deadRecord
	readCopyOffset  record.Offset     // the changelog offset from which deadRecord was read, or 0

	awaitedDeadLetterRounds int // see consumerGroups.awaitDeadLetters

	hasInherited     bool   // Shard.inheritSettings has handled the request
	inheritedOwnerID uint64 // the owner of the named subscription in shard 0, or 0
	// inspect, if not nil, is called on the loop with the state that a Describe reports.
	inspect func(*consumerGroups, *queue.Group)
}

// byteLimit returns the effective size limit for a poll's records.
func (r *GroupRequest) byteLimit() int {
	return min(cmp.Or(r.MaxBytes, logread.MaxPageBytes), logread.MaxPageBytes)
}

// A GroupSettlement applies an ack, nack, extension, attempt start or release to the records [From, To) of one
// delivery. Records for which the operation is invalid are skipped. The request fields have the
// same meaning as in GroupRequest.
type GroupSettlement struct {
	Op         GroupOp       `json:"op,omitzero"`
	MemberID   uint32        `json:"member,omitzero"`
	DeliveryID uint64        `json:"delivery,omitzero"`
	From       record.Offset `json:"from,omitzero"`
	To         record.Offset `json:"to,omitzero"`
	Delay      time.Duration `json:"delay_ns,omitzero"`
	Resent     bool          `json:"resent,omitzero"`

	// Rejected is the response. It holds the Offset and Outcome of the first skipped record, or is nil.
	Rejected *GroupRequest `json:"rejected,omitzero"`
}

// A GroupClaim is a range of consecutive records, all with the same attempt count, that a poll has
// leased.
type GroupClaim = queue.RecordRange

type (
	// A DeadLetter identifies a record that a group has stopped retrying. Shard.DeadLetterOffCore
	// reads the record.
	DeadLetter = queue.DeadLetter
	// A DeadRecord is the copy of a dead letter's record that the changelog stores.
	DeadRecord = queue.DeadRecord
)

// GroupInfo describes the progress of a consumer group in one shard.
type GroupInfo struct {
	Exists bool `json:"exists,omitzero"` // the group has a position in this shard
	// Position is the offset below which all records are settled.
	Position   record.Offset `json:"position,omitzero"`
	NextOffset record.Offset `json:"next,omitzero"`      // the first offset that the group has not reached
	Tail       record.Offset `json:"tail,omitzero"`      // the shard's commit offset
	InFlight   uint64        `json:"in_flight,omitzero"` // records that are leased
	// AwaitingRedelivery counts the records that are ready for redelivery or dead-lettering.
	AwaitingRedelivery uint64      `json:"awaiting_redelivery,omitzero"`
	DeadLetters        uint64      `json:"dead_letters,omitzero"`
	DeadLetterBytes    uint64      `json:"dead_letter_bytes,omitzero"`
	LostRecords        uint64      `json:"lost,omitzero"` // unsettled records lost to retention or corruption
	Config             GroupConfig `json:"config,omitzero"`

	// Delayed counts the records below NextOffset that wait for their delivery time or for a retry.
	Delayed uint64 `json:"delayed,omitzero"`
	// KeyBlocked counts the records that wait for an earlier record of their key.
	KeyBlocked uint64 `json:"key_blocked,omitzero"`
	// Admitted counts the records below NextOffset that are ready for their first delivery.
	Admitted uint64 `json:"admitted,omitzero"`
	// BacklogFull reports that the group cannot pass the record at NextOffset, because it may hold back no
	// more delayed or blocked records.
	BacklogFull bool `json:"backlog_full,omitzero"`
}

// Lag returns the number of records that have never been delivered, excluding the delayed records that the
// group has passed.
func (i *GroupInfo) Lag() uint64 {
	return uint64(max(i.Tail, i.NextOffset)-i.NextOffset) + i.Admitted + i.KeyBlocked
}

// HasUnsettled reports whether the group has passed a record that it has not settled. A dead letter is settled.
func (i *GroupInfo) HasUnsettled() bool { return i.Position < i.NextOffset }

// GroupCompleter receives the response to a GroupRequest.
type GroupCompleter interface {
	// OnGroupResponse is called exactly once per GroupRequest, on the shard's loop, possibly before
	// Shard.SubmitGroup returns. All state that the response depends on is committed, except for
	// deliveries. Ownership of r returns to the caller.
	OnGroupResponse(l *core.Loop, r *GroupRequest)
}

// GroupMemberID returns the nonzero member ID for a principal's named consumer. Two consumers collide
// with a probability of 2^-32. Each can then reclaim the other's records, which are processed
// twice.
func GroupMemberID(principal, consumer string) uint32 {
	h := record.KeyHash([]byte(principal + "\x00" + consumer))
	return max(uint32(h^h>>32), 1)
}

// DoGroupsOffCore submits requests[i] to shards[i] and waits for all responses. Local requests run
// concurrently. After an error, such as ctx.Err() or core.ErrClosed, some requests may still be in
// flight. It must not be called on an event loop.
func DoGroupsOffCore(ctx context.Context, shards []*Shard, requests []*GroupRequest) error {
	// buffered, so that a response never blocks a loop
	done := make(groupResponses, len(requests))
	for i, r := range requests {
		if !shards[i].ServedLocally() {
			resp, err := groupAdminCall.Call(ctx, shards[i].Target(), *r)
			if err != nil {
				return err
			}
			*r = resp
			done <- struct{}{}
			continue
		}
		r.Done = done
		submit := core.Func(func(l *core.Loop) { shards[i].SubmitGroup(l, r) })
		if err := shards[i].host.loop.PostOffCore(submit); err != nil {
			return err
		}
	}
	for range requests {
		select {
		case <-done:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// groupResponses is a GroupCompleter that signals each response on a channel.
type groupResponses chan struct{}

func (c groupResponses) OnGroupResponse(*core.Loop, *GroupRequest) { c <- struct{}{} }
