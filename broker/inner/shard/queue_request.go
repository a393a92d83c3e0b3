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
	GroupPoll        GroupOp = iota // claim records
	GroupAck                        // the record is finished
	GroupNack                       // it is owed again, after Delay
	GroupExtend                     // its claim stands for Delay from now on
	GroupBury                       // it becomes a dead letter
	GroupReturn                     // Claims never reached their consumer, and count no attempt
	GroupSettle                     // what Settles says
	GroupLeave                      // Member has closed: its unstarted records return, and its started attempts fail
	GroupDeadLetters                // list them
	GroupDiscard                    // the dead letter is forgotten
	GroupRedrive                    // it is owed again, with no attempts behind it
	GroupSeek                       // go on at Start
	GroupDescribe
	GroupConfigure
	GroupDelete
	groupLose            // Claims cannot be read
	groupMove            // the dead letter with its copy at At gets a newer one
	GroupStart           // in Settles: a program has received the prefetched record, which counts as an attempt
	GroupRelease         // in Settles: no program has received the record, which returns without using an attempt
	GroupReturnUnstarted // the unstarted records of Member return without using an attempt
	GroupDisconnect      // Member has lost its connection and keeps its leases
	GroupWatch           // wait until a seek raises RevokedBelow or the group is deleted
)

// MaxPollRecords bounds the records of a poll. They have MaxReadBytes at most besides; one larger record comes alone.
const MaxPollRecords = 1000

// MaxRetryDelays bounds GroupConfig.RetryDelays.
const MaxRetryDelays = 16

// GroupConfig is what a group can have of its own.
type GroupConfig = queue.Config

// A GroupRequest asks something of a consumer group of a durable shard, or changes it. The caller fills in the first
// part, hands it to Shard.AskGroup and leaves it alone until Done is called. A poll that waits can be ended by
// Shard.EndPoll before. It is used once.
type GroupRequest struct {
	Op    GroupOp
	Group string         // as record.CheckName allows
	Done  GroupCompleter `json:"-"`
	// Relay has another node answer, if it serves the shard. Records of a poll are Cold then. For what may be asked twice.
	Relay bool

	Offset record.Offset // the record, where Op is about one
	// Attempts names a delivery by its number: Ack, Nack, Extend and Bury are refused as StaleClaim when it was not the
	// last one; for Nack and Extend it has to stand. Zero names none; Extend needs one.
	Attempts uint32
	// Delivery names a delivery for good, as the answer to its poll did. Ack, Nack, Extend and Bury count until the record
	// is handed out again, and are refused as StaleClaim from then on. Zero leaves it to Attempts.
	Delivery uint64
	// Resent lets an Ack or Bury that names its Delivery succeed if the record is already finished or a dead letter,
	// because an earlier try may have done that. Otherwise such a request fails with StaleClaim.
	Resent bool
	// Delay is how long until the record is owed again: of Poll, Nack and Extend. Zero means the broker's visibility
	// timeout, for Nack what the group's configuration says. It is cut to GroupLimits.MaxVisibility.
	Delay time.Duration

	MaxRecords int    // Poll: at most MaxPollRecords. For 0 it claims none, and is answered when there is one
	Wait       bool   // Poll: until there is a record, or EndPoll
	MaxBytes   int    // Poll: about so many, at most and for 0 MaxReadBytes; one larger record comes alone
	Busy       bool   // Poll: Member holds other records, and gets none that is handed out alone
	Member     uint32 // Poll: GroupMember; 0 for nobody. Extend: holds the record from now on; 0 for who holds it
	Reclaim    bool   // Poll: the first of Member over Connection gets what the member holds since earlier ones
	Connection uint64 // Poll
	Prefetch   bool   // Poll: the deliveries count as attempts only after GroupStart, and have the default backoff

	// Existing makes a Poll or Watch fail with GroupGone if the group does not exist, instead of creating it.
	Existing bool
	// RevokedBelow says that a committed seek has revoked all deliveries with a lower Sequence.
	// A Watch names the value that its
	// caller knows, and returns the current one. With Wait it waits for a higher value, or for EndPoll.
	RevokedBelow uint64

	Start record.Start // Seek
	IfNew bool         // Seek: only a group without a position

	Config GroupConfig // Configure

	Settles []GroupSettlement // Settle, carried out in their order

	// The answer. Nothing has changed unless Outcome is Answered or OutcomeUnknown.
	Outcome  Outcome
	Claims   []GroupClaim  // Poll; HeldRecords and RecordsOffCore have the records
	Sequence uint64        // Poll: the offset of the delivery in the side log, which orders it with seeks
	FirstNew record.Offset // Poll: claimed records below this offset were delivered before
	Share    int           // Poll for no records: how many are Member's part. The poll that claims them says so, too
	Alone    bool          // Poll: some are owed that a busy member does not get
	Come     bool          // Poll: for these Member is to finish what it holds, and to ask again
	Letters  []DeadLetter  // DeadLetters, lowest offset first
	Applied  bool          // Seek: moved; Delete: the group existed; Discard, Redrive: the dead letter existed
	At       record.Offset // Seek: the group's position; NotHandedOut: the first such record
	Granted  time.Duration // Extend, Nack: the delay
	Info     GroupInfo     // Describe
	Oldest   record.Offset // OffsetOutside: the first record that the shard has
	Tail     record.Offset // OffsetOutside: one past the last one

	// CoreLimit is set with TooManyGroups: GroupLimits.CoreGroups if the core is full, 0 if the shard is.
	CoreLimit int

	// Cold says of a poll that some of its records have to be read from the log. Bytes is at least what the others
	// have.
	Cold  bool
	Bytes int

	shard    *Shard
	relayed  []GroupRecord     // that another node has read
	hasSlot  bool              // relayed occupies a slot of Host.relayedPolls until Release
	endRelay func()            // of a poll that waits there
	frames   []*fanout.Frame   // hold records of Claims until Release
	letter   *queue.DeadRecord // Bury and move: what was read
	failed   error             // why there is no letter
}

// byteLimit returns how many bytes of records a poll may get.
func (r *GroupRequest) byteLimit() int { return min(cmp.Or(r.MaxBytes, MaxReadBytes), MaxReadBytes) }

// A GroupSettlement ends claims of one delivery, or lets them stand for longer: Ack, Nack, Extend, Start or Release
// for each record of [From, To). Records that it may not settle are passed over.
type GroupSettlement struct {
	Op       GroupOp
	Member   uint32
	Delivery uint64
	From, To record.Offset
	Delay    time.Duration
	Resent   bool // as in GroupRequest

	Refused *GroupRequest // the answer: the first record that was passed over, and why; nil when there is none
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
	Exists      bool          // it has a position
	Position    record.Offset // everything below is finished
	Next        record.Offset // the first record never handed out
	Tail        record.Offset // of the shard
	InFlight    uint64        // handed out or delayed
	Owed        uint64        // to be handed out again, or to become dead letters
	DeadLetters uint64
	DeadBytes   uint64
	Lost        uint64 // finished by nobody: retention or damage took them
	Config      GroupConfig
}

// GroupCompleter receives the answer to a GroupRequest.
type GroupCompleter interface {
	// OnGroup runs exactly once per GroupRequest, on the loop of the shard, possibly before Shard.AskGroup returns:
	// once everything is committed that the answer speaks of, but for hand-outs. From then on r belongs to the caller
	// again.
	OnGroup(l *core.Loop, r *GroupRequest)
}

// GroupMember names the consumer of a principal that polls under a name. Two names have the same number once in 2^32
// pairs; then one can reclaim what the other holds, which is worked off twice.
func GroupMember(principal, consumer string) uint32 {
	h := record.KeyHash([]byte(principal + "\x00" + consumer))
	return max(uint32(h^h>>32), 1)
}

// AskGroupsOffCore hands each request to the shard at its place, all at once, and returns when they have their answers. With
// an error, which is that of ctx or core.ErrClosed, some may be on their way still. It may be called from any goroutine
// but a loop's.
func AskGroupsOffCore(ctx context.Context, shards []*Shard, requests []*GroupRequest) error {
	done := make(groupAnswers, len(requests)) // never blocks a loop
	for i, r := range requests {
		if !shards[i].Here() {
			a, err := shards[i].ask(ctx, Question{Method: "group", Group: r})
			if err != nil {
				return err
			}
			*r = *a.Group
			done <- struct{}{}
			continue
		}
		r.Done = done
		if err := shards[i].host.loop.PostOffCore(core.Func(func(l *core.Loop) { shards[i].AskGroup(l, r) })); err != nil {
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

type groupAnswers chan struct{}

func (c groupAnswers) OnGroup(*core.Loop, *GroupRequest) { c <- struct{}{} }
