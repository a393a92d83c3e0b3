package kafka

import (
	"context"
	"errors"
	"math"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
	"felix/broker/rbac"
	"felix/fanout"
)

// This file has the permissions and error codes of transactions, and a producer's requests to its coordinator.

const (
	// initVersionCurrentProducer is the first version of InitProducerId that names the current epoch (KIP-360).
	initVersionCurrentProducer = 3
	// endVersionBumpsEpoch is the first version of EndTxn that starts a new epoch (KIP-890).
	endVersionBumpsEpoch = 5
)

// The first versions whose clients expect PRODUCER_FENCED (KIP-588) and TRANSACTION_ABORTABLE (KIP-890).
var (
	producerFencedSince = map[kmsg.Key]int16{
		kmsg.InitProducerID: 4, kmsg.AddPartitionsToTxn: 2, kmsg.AddOffsetsToTxn: 2, kmsg.EndTxn: 2,
	}
	abortableSince = map[kmsg.Key]int16{kmsg.Produce: 11, kmsg.TxnOffsetCommit: 4}
)

// A transactionAPI authorizes transactional IDs, and serves the requests of producers and tools for transactions.
type transactionAPI struct {
	Socket      *socket
	Client      *client
	Resources   *requestResources
	Coordinator *coordinator.Coordinator
	Now         func() time.Time
}

func (a *transactionAPI) KeyOf(id string) txn.Key {
	return txn.Key{Tenant: a.Client.Session.Tenant, Namespace: a.Client.Namespace, Name: id}
}

func transactionRequirement(actions, acl rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: actions, ObjectKind: "transaction", AnyActionSuffices: true, KafkaAction: acl}
}

// AuthorizedKey returns the key of a transactional ID for which the client has any of actions.
// transactionCode converts its errors.
func (a *transactionAPI) AuthorizedKey(id string, actions rbac.Action) (txn.Key, error) {
	key := a.KeyOf(id)
	if id == "" || len(id) > txn.MaxNameBytes || !utf8.ValidString(id) {
		return key, coordinator.ErrInvalidName
	}
	acl := rbac.KafkaTransactionWrite
	if actions == rbac.ViewTransactionActions {
		acl = rbac.KafkaTransactionDescribe
	}
	return key, a.authorizeTransaction(key, actions, acl)
}

// authorizeTransaction returns an error, and audits it, unless the client has any of actions or acl for key.
func (a *transactionAPI) authorizeTransaction(key txn.Key, actions, acl rbac.Action) error {
	if key.IsNative { // no rule can name it
		required := rbac.Requirement{Actions: actions, ObjectKind: "namespace"}
		return a.Client.Session.Authorize(&required, rbac.ObjectAt(key.Tenant, key.Namespace))
	}
	required := transactionRequirement(actions, acl)
	return a.Client.Session.Authorize(&required, rbac.TransactionObject(key.Tenant, key.Namespace, key.Name))
}

// transactionCode returns the code for an error of AuthorizedKey or of the transaction coordinator in the API and
// version of req. It returns codeNone for nil.
func transactionCode(err error, req kmsg.Request) int16 {
	key := kmsg.Key(req.Key())
	choose := func(since map[kmsg.Key]int16, newer, older int16) int16 {
		if first, ok := since[key]; ok && req.GetVersion() >= first {
			return newer
		}
		return older
	}
	switch {
	case err == nil:
		return codeNone
	case errors.Is(err, txn.ErrFenced):
		return choose(producerFencedSince, codeProducerFenced, codeInvalidProducerEpoch)
	case errors.Is(err, txn.ErrNotOpen):
		return choose(abortableSince, codeTransactionAbortable, codeInvalidTxnState)
	case errors.Is(err, coordinator.ErrInvalidState), errors.Is(err, coordinator.ErrCommitted):
		return codeInvalidTxnState
	case errors.Is(err, txn.ErrUnknownProducer):
		return codeInvalidProducerIDMapping
	case errors.Is(err, coordinator.ErrNotFound):
		return codeTransactionalIDNotFound
	case errors.Is(err, coordinator.ErrInvalidName):
		return codeInvalidRequest
	case errors.Is(err, coordinator.ErrInvalidTimeout):
		return codeInvalidTransactionTimeout
	case errors.Is(err, txn.ErrQuotaReached), errors.Is(err, txn.ErrInMemory):
		return codePolicyViolation
	case errorCode(err) == codeTopicAuthorizationFailed:
		return codeTransactionalIDAuthorizationFailed
	case isTransient(err):
		return retriableTransactionCode(err, key)
	}
	return codeUnknownServerError
}

// isTransient reports whether a request to the transaction coordinator can be repeated after err.
func isTransient(err error) bool {
	causes := []error{
		txn.ErrUnavailable, txn.ErrStillEnding, service.ErrSessionExpired, context.Canceled, context.DeadlineExceeded,
	}
	isCause := func(cause error) bool { return errors.Is(err, cause) }
	return isRetriableDenial(err) || slices.ContainsFunc(causes, isCause)
}

// retriableTransactionCode returns the code for a transient error after which the clients of an API retry.
func retriableTransactionCode(err error, key kmsg.Key) int16 {
	switch {
	case key == kmsg.Produce:
		return codeNotEnoughReplicas
	case key == kmsg.WriteTxnMarkers:
		return codeNotLeaderOrFollower
	case key == kmsg.FindCoordinator:
		return codeCoordinatorNotAvailable
	case key == kmsg.TxnOffsetCommit, errors.Is(err, coordinator.ErrLoading):
		return codeCoordinatorLoadInProgress
	case key == kmsg.ListTransactions:
		return codeCoordinatorNotAvailable
	case errors.Is(err, txn.ErrStillEnding):
		return codeConcurrentTransactions
	case errors.Is(err, coordinator.ErrNotCoordinator):
		return codeNotCoordinator
	}
	return codeCoordinatorNotAvailable
}

// closingError returns err if the connection must close instead of responding, and otherwise nil.
func closingError(err error) error {
	if errors.Is(err, coordinator.ErrOldConnection) {
		return err
	}
	return nil
}

// producerOf converts the producer fields of a request. An impossible ID becomes an ID that no key has.
func producerOf(id int64, epoch int16) txn.Producer {
	if id <= 0 {
		return txn.Producer{ID: math.MaxUint64, Epoch: epoch}
	}
	return txn.Producer{ID: uint64(id), Epoch: epoch}
}

// LocateTransaction returns the shard whose leader coordinates a transactional ID.
func (a *transactionAPI) LocateTransaction(ctx context.Context, id string) (*shard.Shard, error) {
	key, err := a.AuthorizedKey(id, rbac.ViewTransactionActions)
	if err != nil {
		return nil, err
	}
	return a.Coordinator.Locate(ctx, key)
}

// InitTransactions executes an InitProducerId request that has a transactional ID.
func (a *transactionAPI) InitTransactions(ctx context.Context, req *kmsg.InitProducerIDRequest) (txn.Producer, error) {
	key, err := a.AuthorizedKey(*req.TransactionalID, rbac.TransactionWrite)
	if err != nil {
		return txn.Producer{}, err
	}
	request := coordinator.InitRequest{
		Key:       key,
		Principal: a.Client.Session.Principal,
		Timeout:   time.Duration(req.TransactionTimeoutMillis) * time.Millisecond,
	}
	request.AuthenticatedBy, request.AccessRevision = service.OriginOf(a.Client.Session)
	if req.Version >= initVersionCurrentProducer && req.ProducerID != -1 {
		request.Current = producerOf(req.ProducerID, req.ProducerEpoch)
	}
	return a.Coordinator.Init(ctx, request)
}

// AddParticipants adds participants to a producer's transaction, and begins the transaction if necessary.
func (a *transactionAPI) AddParticipants(
	ctx context.Context, key txn.Key, p txn.Producer, added ...txn.Participant,
) error {
	enlistment := txn.Enlistment{Key: key, Producer: p, Participants: distinct(added), MayAdd: true}
	_, err := a.Coordinator.Add(ctx, enlistment, a.Socket.Number)
	return err
}

// AddPartitionsToTxn adds all partitions of the request, or none.
func (a *transactionAPI) AddPartitionsToTxn(
	ctx context.Context, req *kmsg.AddPartitionsToTxnRequest,
) (*kmsg.AddPartitionsToTxnResponse, error) {
	response := kmsg.NewPtrAddPartitionsToTxnResponse()
	key, err := a.AuthorizedKey(req.TransactionalID, rbac.TransactionWrite)
	code := transactionCode(err, req) // of the partitions without an error of their own
	resolver := topicResolver{Client: a.Client}
	var participants []txn.Participant
	for _, topic := range req.Topics {
		result := kmsg.AddPartitionsToTxnResponseTopic{Topic: topic.Topic}
		shards := topicShards{Code: code}
		if err == nil {
			shards = resolver.ShardsOf(&rbac.KafkaProduce, topic.Topic)
		}
		for _, index := range topic.Partitions {
			s, partitionCode := shards.At(index)
			if s != nil && !s.Stream().Config.Durable {
				partitionCode = transactionCode(txn.ErrInMemory, req)
			}
			if partitionCode == codeNone {
				participants = append(participants, participant.Participant(s))
			} else if err == nil {
				code = codeOperationNotAttempted
			}
			result.Partitions = append(result.Partitions,
				kmsg.AddPartitionsToTxnResponseTopicPartition{Partition: index, ErrorCode: partitionCode})
		}
		response.Topics = append(response.Topics, result)
	}
	if code == codeNone && len(participants) > 0 {
		err = a.AddParticipants(ctx, key, producerOf(req.ProducerID, req.ProducerEpoch), participants...)
		code = transactionCode(err, req)
	}
	for _, topic := range response.Topics {
		for i := range topic.Partitions {
			if p := &topic.Partitions[i]; p.ErrorCode == codeNone {
				p.ErrorCode = code
			}
		}
	}
	return response, closingError(err)
}

func (a *transactionAPI) EndTxn(ctx context.Context, req *kmsg.EndTxnRequest) (*kmsg.EndTxnResponse, error) {
	response := kmsg.NewPtrEndTxnResponse()
	key, err := a.AuthorizedKey(req.TransactionalID, rbac.TransactionWrite)
	if err != nil {
		response.ErrorCode = transactionCode(err, req)
		return response, nil
	}
	request := coordinator.EndRequest{
		Key:        key,
		Producer:   producerOf(req.ProducerID, req.ProducerEpoch),
		Decision:   txn.Abort,
		BumpsEpoch: req.Version >= endVersionBumpsEpoch,
		Connection: a.Socket.Number,
	}
	if req.Commit {
		request.Decision = txn.Commit
	}
	next, err := a.Coordinator.End(ctx, request)
	response.ErrorCode = transactionCode(err, req)
	if err == nil {
		response.ProducerID, response.ProducerEpoch = int64(next.ID), next.Epoch
	}
	return response, closingError(err)
}

// participantCode returns the code for an error of package participant, or false if the error is not about the shard.
func participantCode(err error) (code int16, ok bool) {
	switch {
	case errors.Is(err, model.ErrNotLeader):
		return codeNotLeaderOrFollower, true
	case errors.Is(err, fanout.ErrDeleted):
		return codeUnknownTopicOrPartition, true
	case errors.Is(err, txnindex.ErrUnreadable):
		return codeKafkaStorageError, true
	}
	return codeNone, false
}
