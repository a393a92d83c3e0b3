package errcode

import (
	"errors"
	"fmt"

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

	ErrBackupFailed = errors.New("a step of the continuous backup has failed, and a prompt retry is unlikely to help")
)

// A Code identifies a registered error. Package route uses the numbers 0 to 2 itself.
type Code uint64

// registry lists the errors by code. If an error wraps several of them, the lowest code applies.
var registry = [...]error{
	3: model.ErrNotLeader,
	4: ErrNoLeader,
	5: fanout.ErrDeleted,
	6: model.ErrTierUnavailable,
	7: model.ErrTierLost,
	8: ErrUnknownMethod,

	9:  ErrTxnDiskFull,
	10: ErrTxnCommitted,
	11: ErrTxnNotFound,
	12: ErrTxnTimeout,
	13: ErrTxnState,
	14: txn.ErrQuotaReached,
	15: txn.ErrStillEnding,
	16: txn.ErrNotOpen,
	17: txn.ErrUnknownProducer,
	18: txn.ErrFenced,
	19: txn.ErrUnavailable,
	20: txnindex.ErrUnreadable,
	21: txnindex.ErrGuardLost,

	22: ErrGroupNotFound,
	23: ErrGroupNotEmpty,
	24: ErrGroupMoved,
	25: ErrGroupQuota,
	26: ErrGroupWriteRate,
	27: ErrNotShareGroup,

	28: ErrBackupFailed,
}

// Of returns the code of the registered error that err wraps, or 0.
func Of(err error) Code {
	for code, registered := range registry {
		if registered != nil && errors.Is(err, registered) {
			return Code(code)
		}
	}
	return 0
}

// An Error wraps only the error that has its code, or nothing if the code is unknown. Its message is only for people.
type Error struct {
	Code    Code
	Message string
}

func (e *Error) Error() string { return e.Message }

func (e *Error) Unwrap() error {
	if e.Code >= Code(len(registry)) {
		return nil
	}
	return registry[e.Code]
}

// Match returns the first of the candidates that err wraps, or nil.
func Match(err error, candidates ...error) error {
	for _, candidate := range candidates {
		if errors.Is(err, candidate) {
			return candidate
		}
	}
	return nil
}

// Narrow is like Match for registered candidates, but keeps the message that the handler has given to err. The result
// is the same on the handler's broker and on any other broker.
func Narrow(err error, candidates ...error) error {
	match := Match(err, candidates...)
	if match == nil {
		return nil
	}
	if received, ok := errors.AsType[*Error](err); ok {
		err = received
	}
	return &Error{Of(match), err.Error()}
}
