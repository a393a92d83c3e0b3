package kafka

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
	codeUnknownServerError                 int16 = -1
	codeNone                               int16 = 0
	codeOffsetOutOfRange                   int16 = 1
	codeCorruptMessage                     int16 = 2
	codeUnknownTopicOrPartition            int16 = 3
	codeLeaderNotAvailable                 int16 = 5
	codeNotLeaderOrFollower                int16 = 6
	codeRequestTimedOut                    int16 = 7
	codeMessageTooLarge                    int16 = 10
	codeOffsetMetadataTooLarge             int16 = 12
	codeCoordinatorLoadInProgress          int16 = 14
	codeCoordinatorNotAvailable            int16 = 15
	codeNotCoordinator                     int16 = 16
	codeInvalidTopic                       int16 = 17
	codeNotEnoughReplicas                  int16 = 19
	codeInvalidRequiredAcks                int16 = 21
	codeIllegalGeneration                  int16 = 22
	codeInconsistentGroupProtocol          int16 = 23
	codeInvalidGroupID                     int16 = 24
	codeUnknownMemberID                    int16 = 25
	codeInvalidSessionTimeout              int16 = 26
	codeRebalanceInProgress                int16 = 27
	codeInvalidCommitOffsetSize            int16 = 28
	codeTopicAuthorizationFailed           int16 = 29
	codeGroupAuthorizationFailed           int16 = 30
	codeClusterAuthorizationFailed         int16 = 31
	codeInvalidTimestamp                   int16 = 32
	codeUnsupportedSASLMechanism           int16 = 33
	codeIllegalSASLState                   int16 = 34
	codeUnsupportedVersion                 int16 = 35
	codeTopicAlreadyExists                 int16 = 36
	codeInvalidPartitions                  int16 = 37
	codeInvalidReplicationFactor           int16 = 38
	codeInvalidReplicaAssignment           int16 = 39
	codeInvalidConfig                      int16 = 40
	codeInvalidRequest                     int16 = 42
	codeUnsupportedForMessageFormat        int16 = 43
	codePolicyViolation                    int16 = 44
	codeOutOfOrderSequenceNumber           int16 = 45
	codeDuplicateSequenceNumber            int16 = 46
	codeInvalidProducerEpoch               int16 = 47
	codeInvalidTxnState                    int16 = 48
	codeInvalidProducerIDMapping           int16 = 49
	codeInvalidTransactionTimeout          int16 = 50
	codeConcurrentTransactions             int16 = 51
	codeTransactionalIDAuthorizationFailed int16 = 53
	codeSecurityDisabled                   int16 = 54
	codeOperationNotAttempted              int16 = 55
	codeKafkaStorageError                  int16 = 56
	codeSASLAuthenticationFailed           int16 = 58
	codeNonEmptyGroup                      int16 = 68
	codeGroupIDNotFound                    int16 = 69
	codeFetchSessionIDNotFound             int16 = 70
	codeInvalidFetchSessionEpoch           int16 = 71
	codeFencedLeaderEpoch                  int16 = 74
	codeUnknownLeaderEpoch                 int16 = 75
	codeUnsupportedCompressionType         int16 = 76
	codeMemberIDRequired                   int16 = 79
	codeGroupMaxSizeReached                int16 = 81
	codeFencedInstanceID                   int16 = 82
	codeGroupSubscribedToTopic             int16 = 86
	codeInvalidRecord                      int16 = 87
	codeUnstableOffsetCommit               int16 = 88
	codeThrottlingQuotaExceeded            int16 = 89
	codeProducerFenced                     int16 = 90
	codeResourceNotFound                   int16 = 91
	codeDuplicateResource                  int16 = 92
	codeUnacceptableCredential             int16 = 93
	codeUnknownTopicID                     int16 = 100
	codeTransactionalIDNotFound            int16 = 105
	codeFetchSessionTopicIDError           int16 = 106
	codeMismatchedEndpointType             int16 = 114
	codeUnsupportedEndpointType            int16 = 115
	codeTransactionAbortable               int16 = 120
	codeInvalidRecordState                 int16 = 121
	codeShareSessionNotFound               int16 = 122
	codeInvalidShareSessionEpoch           int16 = 123
	codeShareSessionLimitReached           int16 = 133
)

// codesByKind maps each kind of service error to the code for a topic or partition. The codes distinguish a request
// that had no effect from a request whose outcome is unknown, which always gets REQUEST_TIMED_OUT.
var codesByKind = [service.NumErrorKinds]int16{
	service.KindInvalid:         codeInvalidRequest,
	service.KindUnauthenticated: codeTopicAuthorizationFailed,
	service.KindForbidden:       codeTopicAuthorizationFailed,
	service.KindRevoked:         codeTopicAuthorizationFailed,
	service.KindSessionExpired:  codeNotLeaderOrFollower, // the connection closes, and the client must retry
	service.KindNotFound:        codeUnknownTopicOrPartition,
	service.KindGroupDeleted:    codeGroupIDNotFound,
	service.KindLimitExceeded:   codePolicyViolation,
	service.KindOverloaded:      codeNotEnoughReplicas,
	service.KindQueueFull:       codeNotEnoughReplicas,
	service.KindQuotaExceeded:   codeKafkaStorageError,
	service.KindStorageFailed:   codeKafkaStorageError,
	service.KindOutcomeUnknown:  codeRequestTimedOut,
	service.KindDataLost:        codeKafkaStorageError,
	service.KindNotLeader:       codeNotLeaderOrFollower,
	service.KindNoLeader:        codeNotLeaderOrFollower,
	service.KindLeaderLost:      codeRequestTimedOut,
	service.KindTimeout:         codeRequestTimedOut,
	service.KindNotDelivered:    codeUnknownServerError,
	service.KindStaleDelivery:   codeUnknownServerError,
	service.KindInternal:        codeUnknownServerError,
}

// errInvalidTopic is wrapped by the errors that report an illegal topic name.
var errInvalidTopic = errors.New("invalid topic")

// errorCode returns the code for an error of package service or catalog that concerns a topic or partition.
// It returns codeNone for nil.
func errorCode(err error) int16 {
	if err == nil {
		return codeNone
	}
	if rejected, ok := errors.AsType[*service.Error](err); ok {
		return codesByKind[rejected.Kind]
	}
	switch {
	case errors.Is(err, errInvalidTopic):
		return codeInvalidTopic
	case errors.Is(err, catalog.ErrNotFound):
		return codeUnknownTopicOrPartition
	case errors.As(err, new(*catalog.LimitError)), errors.As(err, new(*compat.FeatureError)):
		return codePolicyViolation
	case errors.Is(err, catalog.ErrChangeRate):
		return codeThrottlingQuotaExceeded
	case errors.Is(err, catalog.ErrInvalid), errors.As(err, new(*catalog.ConflictError)):
		return codeInvalidRequest
	case errors.Is(err, catalog.ErrJournalWrite):
		return codeKafkaStorageError
	case errors.Is(err, catalog.ErrNoQuorum), errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return codeRequestTimedOut
	}
	return codeUnknownServerError
}

// isRetriableDenial reports whether the error of an authorization asks for a retry, because the catalog may be
// outdated.
func isRetriableDenial(err error) bool {
	rejected, ok := errors.AsType[*service.Error](err)
	return ok && rejected.Kind == service.KindNoLeader
}

// maxErrorMessageBytes limits the text of an error in a response. The rest is cut off.
const maxErrorMessageBytes = 1 << 10

// errorMessage returns the text of err for a response, or nil for nil.
func errorMessage(err error) *string {
	if err == nil {
		return nil
	}
	text := err.Error()
	return new(strings.ToValidUTF8(text[:min(len(text), maxErrorMessageBytes)], ""))
}

// An adminError is a rejection that has a Kafka error code of its own.
type adminError struct {
	Code    int16
	message string
}

func (e *adminError) Error() string { return e.message }

func adminErrorf(code int16, format string, args ...any) error {
	return &adminError{code, fmt.Sprintf(format, args...)}
}

// adminErrorCode is like errorCode, but also converts the errors of administrative requests.
func adminErrorCode(err error) int16 {
	if rejected, ok := errors.AsType[*adminError](err); ok {
		return rejected.Code
	}
	switch {
	case errors.Is(err, errInvalidConfig):
		return codeInvalidConfig
	case errors.Is(err, catalog.ErrExists):
		return codeTopicAlreadyExists
	case errors.Is(err, service.ErrTrimBeyondEnd):
		return codeOffsetOutOfRange
	}
	return errorCode(err)
}

// errInvalidConfig is wrapped by the errors that report an unknown setting or a rejected value.
var errInvalidConfig = errors.New("invalid topic setting")
