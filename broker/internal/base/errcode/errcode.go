package errcode

import (
	"errors"
	"fmt"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/fanout"
)

// The registered errors of packages that import this package. They export them under their own names.
var (
	ErrUnknownMethod = errors.New("unknown method")
	ErrNoLeader      = errors.New("no leader: the shard's lane has no quorum or is holding an election; " +
		"run `felix cluster status` to see which brokers are unreachable")

	ErrTxnDiskFull  = fmt.Errorf("%w: its disk is full", txn.ErrUnavailable)
	ErrTxnTimeout   = errors.New("the transaction's timeout is outside the broker's range")
	ErrTxnState     = errors.New("the transaction's state does not allow the request")
	ErrTxnNotFound  = errors.New("the transactional ID does not exist")
	ErrTxnCommitted = errors.New("the transaction has committed and cannot be aborted")

	ErrGroupNotFound  = errors.New("the group does not exist")
	ErrGroupNotEmpty  = errors.New("the group has members")
	ErrGroupMoved     = errors.New("the group's offsets have changed")
	ErrGroupQuota     = errors.New("the tenant has reached its quota of groups or storage, or its share of memory")
	ErrGroupWriteRate = errors.New("the groups of the tenant exceed their rate of disk writes; retry")
	ErrNotShareGroup  = errors.New("the group is not a share group; use another group ID, or delete that group")
)

// Each type of code belongs to one field of the peer protocol.
type (
	Result      uint64 // the first number of every result; package route uses 0 to 2 itself
	Transaction uint   // the methods of the transaction coordinator
	Join        string // the methods with which a shard joins a transaction
	Group       string // the methods that inspect and reset a Kafka group
	Settings    string // the method for the settings of a share group
)

// A Code identifies a registered error. The zero value stands for all errors without a code of that type.
type Code interface {
	Result | Transaction | Join | Group | Settings
}

// registry lists each error with its codes. If an error wraps several of them, the first applies.
var registry = []struct {
	err   error
	codes []any
}{
	{model.ErrNotLeader, []any{Result(3)}},
	{ErrNoLeader, []any{Result(4)}},
	{fanout.ErrDeleted, []any{Result(5)}},
	{model.ErrTierUnavailable, []any{Result(6)}},
	{model.ErrTierLost, []any{Result(7)}},
	{ErrUnknownMethod, []any{Result(8)}},

	{ErrTxnDiskFull, []any{Transaction(10)}},
	{ErrTxnCommitted, []any{Transaction(9)}},
	{ErrTxnNotFound, []any{Transaction(8)}},
	{ErrTxnTimeout, []any{Transaction(7)}},
	{ErrTxnState, []any{Transaction(6)}},
	{txn.ErrQuotaReached, []any{Transaction(5), Join("quota")}},
	{txn.ErrStillEnding, []any{Transaction(4), Join("still_ending")}},
	{txn.ErrNotOpen, []any{Transaction(3), Join("not_open")}},
	{txn.ErrUnknownProducer, []any{Transaction(2)}},
	{txn.ErrFenced, []any{Transaction(1)}},
	{txn.ErrUnavailable, []any{Transaction(0)}},
	{txnindex.ErrUnreadable, []any{Join("unreadable")}},
	{txnindex.ErrGuardLost, []any{Join("guard_lost")}},

	{ErrGroupNotFound, []any{Group("not_found")}},
	{ErrGroupNotEmpty, []any{Group("not_empty")}},
	{ErrGroupMoved, []any{Group("moved")}},
	{ErrGroupQuota, []any{Group("quota"), Settings("quota_reached")}},
	{ErrGroupWriteRate, []any{Group("write_rate"), Settings("write_rate")}},
	{ErrNotShareGroup, []any{Settings("not_share_group")}},
}

// Of returns the code of the registered error that err wraps, or the zero code if it has none of type C.
func Of[C Code](err error) (none C) {
	for _, entry := range registry {
		for _, code := range entry.codes {
			if code, ok := code.(C); ok && errors.Is(err, entry.err) {
				return code
			}
		}
	}
	return none
}

// Lookup returns the error that has a code, or nil. It treats a code of a later build as the zero code.
func Lookup[C Code](code C) error {
	for _, entry := range registry {
		if slices.Contains(entry.codes, any(code)) {
			return entry.err
		}
	}
	var zero C
	if code == zero {
		return nil
	}
	return Lookup(zero)
}

// An Error is an error of another broker. It wraps the error that has its code. Its message is only for people.
type Error[C Code] struct {
	Code    C      `json:"code"`
	Message string `json:"message"`
}

// Encode returns the form in which err, which must not be nil, is sent to another broker.
func Encode[C Code](err error) *Error[C] { return &Error[C]{Of[C](err), err.Error()} }

func (e *Error[C]) Error() string { return e.Message }
func (e *Error[C]) Unwrap() error { return Lookup(e.Code) }
