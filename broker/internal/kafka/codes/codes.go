package codes

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"felix/broker/internal/catalog"
	"felix/broker/internal/service"
	"felix/core/compat"
)

// The error codes of the Kafka protocol (https://kafka.apache.org/protocol#protocol_error_codes).
const (
	UnknownServerError                 int16 = -1
	None                               int16 = 0
	OffsetOutOfRange                   int16 = 1
	CorruptMessage                     int16 = 2
	UnknownTopicOrPartition            int16 = 3
	LeaderNotAvailable                 int16 = 5
	NotLeaderOrFollower                int16 = 6
	RequestTimedOut                    int16 = 7
	MessageTooLarge                    int16 = 10
	OffsetMetadataTooLarge             int16 = 12
	CoordinatorLoadInProgress          int16 = 14
	CoordinatorNotAvailable            int16 = 15
	NotCoordinator                     int16 = 16
	InvalidTopic                       int16 = 17
	NotEnoughReplicas                  int16 = 19
	InvalidRequiredAcks                int16 = 21
	IllegalGeneration                  int16 = 22
	InconsistentGroupProtocol          int16 = 23
	InvalidGroupID                     int16 = 24
	UnknownMemberID                    int16 = 25
	InvalidSessionTimeout              int16 = 26
	RebalanceInProgress                int16 = 27
	InvalidCommitOffsetSize            int16 = 28
	TopicAuthorizationFailed           int16 = 29
	GroupAuthorizationFailed           int16 = 30
	ClusterAuthorizationFailed         int16 = 31
	InvalidTimestamp                   int16 = 32
	UnsupportedSASLMechanism           int16 = 33
	IllegalSASLState                   int16 = 34
	UnsupportedVersion                 int16 = 35
	TopicAlreadyExists                 int16 = 36
	InvalidPartitions                  int16 = 37
	InvalidReplicationFactor           int16 = 38
	InvalidReplicaAssignment           int16 = 39
	InvalidConfig                      int16 = 40
	InvalidRequest                     int16 = 42
	UnsupportedForMessageFormat        int16 = 43
	PolicyViolation                    int16 = 44
	OutOfOrderSequenceNumber           int16 = 45
	DuplicateSequenceNumber            int16 = 46
	InvalidProducerEpoch               int16 = 47
	InvalidTxnState                    int16 = 48
	InvalidProducerIDMapping           int16 = 49
	InvalidTransactionTimeout          int16 = 50
	ConcurrentTransactions             int16 = 51
	TransactionalIDAuthorizationFailed int16 = 53
	SecurityDisabled                   int16 = 54
	OperationNotAttempted              int16 = 55
	KafkaStorageError                  int16 = 56
	SASLAuthenticationFailed           int16 = 58
	NonEmptyGroup                      int16 = 68
	GroupIDNotFound                    int16 = 69
	FetchSessionIDNotFound             int16 = 70
	InvalidFetchSessionEpoch           int16 = 71
	FencedLeaderEpoch                  int16 = 74
	UnknownLeaderEpoch                 int16 = 75
	UnsupportedCompressionType         int16 = 76
	MemberIDRequired                   int16 = 79
	GroupMaxSizeReached                int16 = 81
	FencedInstanceID                   int16 = 82
	GroupSubscribedToTopic             int16 = 86
	InvalidRecord                      int16 = 87
	UnstableOffsetCommit               int16 = 88
	ThrottlingQuotaExceeded            int16 = 89
	ProducerFenced                     int16 = 90
	ResourceNotFound                   int16 = 91
	DuplicateResource                  int16 = 92
	UnacceptableCredential             int16 = 93
	UnknownTopicID                     int16 = 100
	TransactionalIDNotFound            int16 = 105
	FetchSessionTopicIDError           int16 = 106
	MismatchedEndpointType             int16 = 114
	UnsupportedEndpointType            int16 = 115
	TransactionAbortable               int16 = 120
	InvalidRecordState                 int16 = 121
	ShareSessionNotFound               int16 = 122
	InvalidShareSessionEpoch           int16 = 123
	ShareSessionLimitReached           int16 = 133
)

// byKind maps each kind of service error to the code for a topic or partition. The codes distinguish a request
// that had no effect from a request whose outcome is unknown, which always gets REQUEST_TIMED_OUT.
var byKind = [service.NumErrorKinds]int16{
	service.KindInvalid:         InvalidRequest,
	service.KindUnauthenticated: TopicAuthorizationFailed,
	service.KindForbidden:       TopicAuthorizationFailed,
	service.KindRevoked:         TopicAuthorizationFailed,
	service.KindSessionExpired:  NotLeaderOrFollower, // the connection closes, and the client must retry
	service.KindNotFound:        UnknownTopicOrPartition,
	service.KindGroupDeleted:    GroupIDNotFound,
	service.KindLimitExceeded:   PolicyViolation,
	service.KindOverloaded:      NotEnoughReplicas,
	service.KindQueueFull:       NotEnoughReplicas,
	service.KindQuotaExceeded:   KafkaStorageError,
	service.KindStorageFailed:   KafkaStorageError,
	service.KindOutcomeUnknown:  RequestTimedOut,
	service.KindDataLost:        KafkaStorageError,
	service.KindNotLeader:       NotLeaderOrFollower,
	service.KindNoLeader:        NotLeaderOrFollower,
	service.KindLeaderLost:      RequestTimedOut,
	service.KindTimeout:         RequestTimedOut,
	service.KindNotDelivered:    UnknownServerError,
	service.KindStaleDelivery:   UnknownServerError,
	service.KindInternal:        UnknownServerError,
}

// ErrInvalidTopic is wrapped by the errors that report an illegal topic name.
var ErrInvalidTopic = errors.New("invalid topic")

// Of returns the code for an error of package service or catalog that concerns a topic or partition.
// It returns None for nil.
func Of(err error) int16 {
	if err == nil {
		return None
	}
	if rejected, ok := errors.AsType[*service.Error](err); ok {
		return byKind[rejected.Kind]
	}
	switch {
	case errors.Is(err, ErrInvalidTopic):
		return InvalidTopic
	case errors.Is(err, catalog.ErrNotFound):
		return UnknownTopicOrPartition
	case errors.As(err, new(*catalog.LimitError)), errors.As(err, new(*compat.FeatureError)):
		return PolicyViolation
	case errors.Is(err, catalog.ErrChangeRate):
		return ThrottlingQuotaExceeded
	case errors.Is(err, catalog.ErrInvalid), errors.As(err, new(*catalog.ConflictError)):
		return InvalidRequest
	case errors.Is(err, catalog.ErrJournalWrite):
		return KafkaStorageError
	case errors.Is(err, catalog.ErrNoQuorum), errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return RequestTimedOut
	}
	return UnknownServerError
}

// IsRetriableDenial reports whether the error of an authorization asks for a retry, because the catalog may be
// outdated.
func IsRetriableDenial(err error) bool {
	rejected, ok := errors.AsType[*service.Error](err)
	return ok && rejected.Kind == service.KindNoLeader
}

// maxErrorMessageBytes limits the text of an error in a response. The rest is cut off.
const maxErrorMessageBytes = 1 << 10

// Message returns the text of err for a response, or nil for nil.
func Message(err error) *string {
	if err == nil {
		return nil
	}
	text := err.Error()
	return new(strings.ToValidUTF8(text[:min(len(text), maxErrorMessageBytes)], ""))
}

// An Error is a rejection that has a Kafka error code of its own.
type Error struct {
	Code    int16
	message string
}

func (e *Error) Error() string { return e.message }

func Errorf(code int16, format string, args ...any) error {
	return &Error{code, fmt.Sprintf(format, args...)}
}

// OfAdmin is like Of, but also converts the errors of administrative requests.
func OfAdmin(err error) int16 {
	if rejected, ok := errors.AsType[*Error](err); ok {
		return rejected.Code
	}
	switch {
	case errors.Is(err, ErrInvalidConfig):
		return InvalidConfig
	case errors.Is(err, catalog.ErrExists):
		return TopicAlreadyExists
	case errors.Is(err, service.ErrTrimBeyondEnd):
		return OffsetOutOfRange
	}
	return Of(err)
}

// ErrInvalidConfig is wrapped by the errors that report an unknown setting or a rejected value.
var ErrInvalidConfig = errors.New("invalid topic setting")
