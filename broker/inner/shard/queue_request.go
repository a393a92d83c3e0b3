package shard

import (
	"cmp"
	"context"
	"time"

	"felix/broker/inner/queue"
	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

// GroupOp is what a GroupRequest does.
type GroupOp uint8

const (
	GroupPoll            GroupOp = 0  // claim records
	GroupAck             GroupOp = 1  // the record is finished
	GroupNack            GroupOp = 2  // it is owed again, after Delay
	GroupExtend          GroupOp = 3  // its claim stands for Delay from now on
	GroupDeadLetter      GroupOp = 4  // it becomes a dead letter
	GroupReturn          GroupOp = 5  // Claims never reached their consumer, and count no attempt
	GroupSettle          GroupOp = 6  // what Settles says
	GroupLeave           GroupOp = 7  // Member has closed: its unstarted records return, and its started attempts fail
	GroupListDeadLetters GroupOp = 8  // list them
	GroupDiscard         GroupOp = 9  // the dead letter is forgotten
	GroupRedrive         GroupOp = 10 // it is owed again, with no attempts behind it
	GroupSeek            GroupOp = 11 // go on at Start
	GroupDescribe        GroupOp = 12
	GroupConfigure       GroupOp = 13
	GroupDelete          GroupOp = 14
	groupSkipLost        GroupOp = 15 // Claims cannot be read
	groupMoveDeadLetter  GroupOp = 16 // the dead letter with its copy at At gets a newer one
	GroupStart           GroupOp = 17 // in Settles: a program has received the prefetched record, which counts as an attempt
	GroupRelease         GroupOp = 18 // in Settles: no program has received the record, which returns without using an attempt
	GroupReturnUnstarted GroupOp = 19 // the unstarted records of Member return without using an attempt
	GroupDisconnect      GroupOp = 20 // Member has lost its connection and keeps its leases
	GroupWatch           GroupOp = 21 // wait until a seek raises RevokedBelow or the group is deleted
)

// MaxPollRecords bounds the records of a poll. They have MaxReadBytes at most besides; one larger record comes alone.
const MaxPollRecords = 1000

// MaxRetryDelays bounds GroupConfig.RetryDelays.
const MaxRetryDelays = 16

// GroupConfig is what a group can have of its own.
type GroupConfig = queue.Config

// A GroupRequest asks something of a consumer group of a durable shard, or changes it. The caller fills in the first
// part, hands it to Shard.SubmitGroup and leaves it alone until Done is called. A poll that waits can be ended by
// Shard.CancelPoll before. It is used once.
type GroupRequest struct {
	Op    GroupOp        `json:"op,omitzero"`
	Group string         `json:"group,omitzero"` // as record.CheckName allows
	Done  GroupCompleter `json:"-"`
	// Relay has another node answer, if it serves the shard. Records of a poll are Cold then. For what may be asked twice.
	Relay bool `json:"relay,omitzero"`

	Offset record.Offset `json:"offset,omitzero"` // the record, where Op is about one
	// Attempts names a delivery by its number: Ack, Nack, Extend and Bury are refused as StaleClaim when it was not the
	// last one; for Nack and Extend it has to stand. Zero names none; Extend needs one.
	Attempts uint32 `json:"attempts,omitzero"`
	// Delivery names a delivery for good, as the answer to its poll did. Ack, Nack, Extend and Bury count until the record
	// is handed out again, and are refused as StaleClaim from then on. Zero leaves it to Attempts.
	Delivery uint64 `json:"delivery,omitzero"`
	// Resent lets an Ack or Bury that names its Delivery succeed if the record is already finished or a dead letter,
	// because an earlier try may have done that. Otherwise such a request fails with StaleClaim.
	Resent bool `json:"resent,omitzero"`
	// Delay is how long until the record is owed again: of Poll, Nack and Extend. Zero means the broker's visibility
	// timeout, for Nack what the group's configuration says. It is cut to GroupLimits.MaxVisibility.
	Delay time.Duration `json:"delay_ns,omitzero"`

	MaxRecords int    `json:"max_records,omitzero"` // Poll: at most MaxPollRecords. For 0 it claims none, and is answered when there is one
	Wait       bool   `json:"wait,omitzero"`        // Poll: until there is a record, or CancelPoll
	MaxBytes   int    `json:"max_bytes,omitzero"`   // Poll: about so many, at most and for 0 MaxReadBytes; one larger record comes alone
	Busy       bool   `json:"busy,omitzero"`        // Poll: Member holds other records, and gets none that is handed out alone
	Member     uint32 `json:"member,omitzero"`      // Poll: GroupMember; 0 for nobody. Extend: holds the record from now on; 0 for who holds it
	Reclaim    bool   `json:"reclaim,omitzero"`     // Poll: the first of Member over Connection gets what the member holds since earlier ones
	Connection uint64 `json:"connection,omitzero"`  // Poll
	Prefetch   bool   `json:"prefetch,omitzero"`    // Poll: the deliveries count as attempts only after GroupStart, and have the default backoff

	// MustExist makes a Poll or Watch fail with GroupNotFound if the group does not exist, instead of creating it.
	MustExist bool `json:"must_exist,omitzero"`
	// RevokedBelow says that a committed seek has revoked all deliveries with a lower Sequence.
	// A Watch names the value that its
	// caller knows, and returns the current one. With Wait it waits for a higher value, or for CancelPoll.
	RevokedBelow uint64 `json:"revoked_below,omitzero"`

	Start record.Start `json:"start,omitzero"`  // Seek
	IfNew bool         `json:"if_new,omitzero"` // Seek: only a group without a position

	Config GroupConfig `json:"config,omitzero"` // Configure

	Settlements []GroupSettlement `json:"settlements,omitzero"` // Settle, carried out in their order

	// The answer. Nothing has changed unless Outcome is Answered or OutcomeUnknown.
	Outcome      Outcome       `json:"outcome,omitzero"`
	Claims       []GroupClaim  `json:"claims,omitzero"`           // Poll; RecordsInMemory and RecordsOffCore have the records
	Sequence     uint64        `json:"sequence,omitzero"`         // Poll: the offset of the delivery in the side log, which orders it with seeks
	FirstNew     record.Offset `json:"first_new,omitzero"`        // Poll: claimed records below this offset were delivered before
	Offered      int           `json:"offered,omitzero"`          // Poll for no records: how many are Member's part. The poll that claims them says so, too
	SoloPending  bool          `json:"solo_pending,omitzero"`     // Poll: some are owed that a busy member does not get
	SoloReserved bool          `json:"solo_reserved,omitzero"`    // Poll: for these Member is to finish what it holds, and to ask again
	DeadLetters  []DeadLetter  `json:"dead_letters,omitzero"`     // DeadLetters, lowest offset first
	Applied      bool          `json:"applied,omitzero"`          // Seek: moved; Delete: the group existed; Discard, Redrive: the dead letter existed
	Position     record.Offset `json:"position,omitzero"`         // Seek: the group's position; NotDelivered: the first such record
	GrantedDelay time.Duration `json:"granted_delay_ns,omitzero"` // Extend, Nack: the delay
	Info         GroupInfo     `json:"info,omitzero"`             // Describe
	Oldest       record.Offset `json:"oldest,omitzero"`           // OffsetOutOfRange: the first record that the shard has
	Tail         record.Offset `json:"tail,omitzero"`             // OffsetOutOfRange: one past the last one

	// CoreLimit is set with TooManyGroups: GroupLimits.MaxPerCore if the core is full, 0 if the shard is.
	CoreLimit int `json:"core_limit,omitzero"`

	// NeedsRead says of a poll that some of its records have to be read from the log. Bytes is at least what the others
	// have.
	NeedsRead   bool `json:"needs_read,omitzero"`
	MemoryBytes int  `json:"memory_bytes,omitzero"`

	shard        *Shard
	relayed      []GroupRecord     // that another node has read
	hasRelaySlot bool              // relayed occupies a slot of Host.relayedPolls until Release
	cancelRelay  func()            // of a poll that waits there
	frames       []*fanout.Frame   // hold records of Claims until Release
	deadRecord   *queue.DeadRecord // Bury and move: what was read
	readErr      error             // why there is no letter
}

// byteLimit returns how many bytes of records a poll may get.
func (r *GroupRequest) byteLimit() int { return min(cmp.Or(r.MaxBytes, MaxReadBytes), MaxReadBytes) }

// A GroupSettlement ends claims of one delivery, or lets them stand for longer: Ack, Nack, Extend, Start or Release
// for each record of [From, To). Records that it may not settle are passed over.
type GroupSettlement struct {
	Op       GroupOp       `json:"op,omitzero"`
	Member   uint32        `json:"member,omitzero"`
	Delivery uint64        `json:"delivery,omitzero"`
	From     record.Offset `json:"from,omitzero"`
	To       record.Offset `json:"to,omitzero"`
	Delay    time.Duration `json:"delay_ns,omitzero"`
	Resent   bool          `json:"resent,omitzero"` // as in GroupRequest

	Rejected *GroupRequest `json:"rejected,omitzero"` // the answer: the first record that was passed over, and why; nil when there is none
}

// A GroupClaim is a run of records with the same number of attempts that one poll has got.
type GroupClaim = queue.Run

type (
	// A DeadLetter is a record that a group has given up. Shard.DeadLetterOffCore reads it.
	DeadLetter = queue.Letter
	// A DeadRecord is what the side log keeps of it.
	DeadRecord = queue.DeadRecord
)

// GroupInfo is where a group stands in a shard.
type GroupInfo struct {
	Exists             bool          `json:"exists,omitzero"`              // it has a position
	Position           record.Offset `json:"position,omitzero"`            // everything below is finished
	Next               record.Offset `json:"next,omitzero"`                // the first record never handed out
	Tail               record.Offset `json:"tail,omitzero"`                // of the shard
	InFlight           uint64        `json:"in_flight,omitzero"`           // handed out or delayed
	AwaitingRedelivery uint64        `json:"awaiting_redelivery,omitzero"` // to be handed out again, or to become dead letters
	DeadLetters        uint64        `json:"dead_letters,omitzero"`
	DeadLetterBytes    uint64        `json:"dead_letter_bytes,omitzero"`
	Lost               uint64        `json:"lost,omitzero"` // finished by nobody: retention or damage took them
	Config             GroupConfig   `json:"config,omitzero"`
}

// GroupCompleter receives the answer to a GroupRequest.
type GroupCompleter interface {
	// OnGroupResponse runs exactly once per GroupRequest, on the loop of the shard, possibly before Shard.SubmitGroup returns:
	// once everything is committed that the answer speaks of, but for hand-outs. From then on r belongs to the caller
	// again.
	OnGroupResponse(l *core.Loop, r *GroupRequest)
}

// GroupMember names the consumer of a principal that polls under a name. Two names have the same number once in 2^32
// pairs; then one can reclaim what the other holds, which is worked off twice.
func GroupMember(principal, consumer string) uint32 {
	h := record.KeyHash([]byte(principal + "\x00" + consumer))
	return max(uint32(h^h>>32), 1)
}

// DoGroupsOffCore hands each request to the shard at its place, all at once, and returns when they have their answers. With
// an error, which is that of ctx or core.ErrClosed, some may be on their way still. It may be called from any goroutine
// but a loop's.
func DoGroupsOffCore(ctx context.Context, shards []*Shard, requests []*GroupRequest) error {
	done := make(groupResponses, len(requests)) // never blocks a loop
	for i, r := range requests {
		if !shards[i].ServedLocally() {
			resp, err := shards[i].callLeader(ctx, RPCRequest{Method: "group", Group: r})
			if err != nil {
				return err
			}
			*r = *resp.Group
			done <- struct{}{}
			continue
		}
		r.Done = done
		if err := shards[i].host.loop.PostOffCore(core.Func(func(l *core.Loop) { shards[i].SubmitGroup(l, r) })); err != nil {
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

type groupResponses chan struct{}

func (c groupResponses) OnGroupResponse(*core.Loop, *GroupRequest) { c <- struct{}{} }
