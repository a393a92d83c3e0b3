package txnapi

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
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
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

// Transactions authorizes transactional IDs, and serves the requests of producers and tools for transactions.
type Transactions struct {
	Socket      *connection.Socket
	Client      *connection.Client
	Resources   *connection.Resources
	Coordinator *coordinator.Coordinator
	Now         func() time.Time
}

func (a *Transactions) KeyOf(id string) txn.Key {
	return txn.Key{Tenant: a.Client.Session.Tenant, Namespace: a.Client.Namespace, Name: id}
}

func transactionRequirement(actions, acl rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: actions, ObjectKind: "transaction", AnyActionSuffices: true, KafkaAction: acl}
}

// AuthorizedKey returns the key of a transactional ID for which the client has any of actions.
// Code converts its errors.
func (a *Transactions) AuthorizedKey(id string, actions rbac.Action) (txn.Key, error) {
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
func (a *Transactions) authorizeTransaction(key txn.Key, actions, acl rbac.Action) error {
	if key.IsNative { // no rule can name it
		required := rbac.Requirement{Actions: actions, ObjectKind: "namespace"}
		return a.Client.Session.Authorize(&required, rbac.ObjectAt(key.Tenant, key.Namespace))
	}
	required := transactionRequirement(actions, acl)
	return a.Client.Session.Authorize(&required, rbac.TransactionObject(key.Tenant, key.Namespace, key.Name))
}

// Code returns the code for an error of AuthorizedKey or of the transaction coordinator in the API and
// version of req. It returns codes.None for nil.
func Code(err error, req kmsg.Request) int16 {
	key := kmsg.Key(req.Key())
	choose := func(since map[kmsg.Key]int16, newer, older int16) int16 {
		if first, ok := since[key]; ok && req.GetVersion() >= first {
			return newer
		}
		return older
	}
	switch {
	case err == nil:
		return codes.None
	case errors.Is(err, txn.ErrFenced):
		return choose(producerFencedSince, codes.ProducerFenced, codes.InvalidProducerEpoch)
	case errors.Is(err, txn.ErrNotOpen):
		return choose(abortableSince, codes.TransactionAbortable, codes.InvalidTxnState)
	case errors.Is(err, coordinator.ErrInvalidState), errors.Is(err, coordinator.ErrCommitted):
		return codes.InvalidTxnState
	case errors.Is(err, txn.ErrUnknownProducer):
		return codes.InvalidProducerIDMapping
	case errors.Is(err, coordinator.ErrNotFound):
		return codes.TransactionalIDNotFound
	case errors.Is(err, coordinator.ErrInvalidName):
		return codes.InvalidRequest
	case errors.Is(err, coordinator.ErrInvalidTimeout):
		return codes.InvalidTransactionTimeout
	case errors.Is(err, txn.ErrQuotaReached), errors.Is(err, txn.ErrInMemory):
		return codes.PolicyViolation
	case codes.Of(err) == codes.TopicAuthorizationFailed:
		return codes.TransactionalIDAuthorizationFailed
	case IsTransient(err):
		return retriableTransactionCode(err, key)
	}
	return codes.UnknownServerError
}

// IsTransient reports whether a request to the transaction coordinator can be repeated after err.
func IsTransient(err error) bool {
	causes := []error{
		txn.ErrUnavailable, txn.ErrStillEnding, service.ErrSessionExpired, context.Canceled, context.DeadlineExceeded,
	}
	isCause := func(cause error) bool { return errors.Is(err, cause) }
	return codes.IsRetriableDenial(err) || slices.ContainsFunc(causes, isCause)
}

// retriableTransactionCode returns the code for a transient error after which the clients of an API retry.
func retriableTransactionCode(err error, key kmsg.Key) int16 {
	switch {
	case key == kmsg.Produce:
		return codes.NotEnoughReplicas
	case key == kmsg.WriteTxnMarkers:
		return codes.NotLeaderOrFollower
	case key == kmsg.FindCoordinator:
		return codes.CoordinatorNotAvailable
	case key == kmsg.TxnOffsetCommit, errors.Is(err, coordinator.ErrLoading):
		return codes.CoordinatorLoadInProgress
	case key == kmsg.ListTransactions:
		return codes.CoordinatorNotAvailable
	case errors.Is(err, txn.ErrStillEnding):
		return codes.ConcurrentTransactions
	case errors.Is(err, coordinator.ErrNotCoordinator):
		return codes.NotCoordinator
	}
	return codes.CoordinatorNotAvailable
}

// ClosingError returns err if the connection must close instead of responding, and otherwise nil.
func ClosingError(err error) error {
	if errors.Is(err, coordinator.ErrOldConnection) {
		return err
	}
	return nil
}

// ProducerOf converts the producer fields of a request. An impossible ID becomes an ID that no key has.
func ProducerOf(id int64, epoch int16) txn.Producer {
	if id <= 0 {
		return txn.Producer{ID: math.MaxUint64, Epoch: epoch}
	}
	return txn.Producer{ID: uint64(id), Epoch: epoch}
}

// LocateTransaction returns the shard whose leader coordinates a transactional ID.
func (a *Transactions) LocateTransaction(ctx context.Context, id string) (*shard.Shard, error) {
	key, err := a.AuthorizedKey(id, rbac.ViewTransactionActions)
	if err != nil {
		return nil, err
	}
	return a.Coordinator.Locate(ctx, key)
}

// InitTransactions executes an InitProducerId request that has a transactional ID.
func (a *Transactions) InitTransactions(ctx context.Context, req *kmsg.InitProducerIDRequest) (txn.Producer, error) {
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
		request.Current = ProducerOf(req.ProducerID, req.ProducerEpoch)
	}
	return a.Coordinator.Init(ctx, request)
}

// AddParticipants adds participants to a producer's transaction, and begins the transaction if necessary.
func (a *Transactions) AddParticipants(
	ctx context.Context, key txn.Key, p txn.Producer, added ...txn.Participant,
) error {
	enlistment := txn.Enlistment{Key: key, Producer: p, Participants: connection.Distinct(added), MayAdd: true}
	_, err := a.Coordinator.Add(ctx, enlistment, a.Socket.Number)
	return err
}

// AddPartitionsToTxn adds all partitions of the request, or none.
func (a *Transactions) AddPartitionsToTxn(
	ctx context.Context, req *kmsg.AddPartitionsToTxnRequest,
) (*kmsg.AddPartitionsToTxnResponse, error) {
	response := kmsg.NewPtrAddPartitionsToTxnResponse()
	key, err := a.AuthorizedKey(req.TransactionalID, rbac.TransactionWrite)
	code := Code(err, req) // of the partitions without an error of their own
	resolver := metadata.Resolver{Client: a.Client}
	var participants []txn.Participant
	for _, topic := range req.Topics {
		result := kmsg.AddPartitionsToTxnResponseTopic{Topic: topic.Topic}
		shards := metadata.TopicShards{Code: code}
		if err == nil {
			shards = resolver.ShardsOf(&rbac.KafkaProduce, topic.Topic)
		}
		for _, index := range topic.Partitions {
			s, partitionCode := shards.At(index)
			if s != nil && !s.Stream().Config.Durable {
				partitionCode = Code(txn.ErrInMemory, req)
			}
			if partitionCode == codes.None {
				participants = append(participants, participant.Participant(s))
			} else if err == nil {
				code = codes.OperationNotAttempted
			}
			result.Partitions = append(result.Partitions,
				kmsg.AddPartitionsToTxnResponseTopicPartition{Partition: index, ErrorCode: partitionCode})
		}
		response.Topics = append(response.Topics, result)
	}
	if code == codes.None && len(participants) > 0 {
		err = a.AddParticipants(ctx, key, ProducerOf(req.ProducerID, req.ProducerEpoch), participants...)
		code = Code(err, req)
	}
	for _, topic := range response.Topics {
		for i := range topic.Partitions {
			if p := &topic.Partitions[i]; p.ErrorCode == codes.None {
				p.ErrorCode = code
			}
		}
	}
	return response, ClosingError(err)
}

func (a *Transactions) EndTxn(ctx context.Context, req *kmsg.EndTxnRequest) (*kmsg.EndTxnResponse, error) {
	response := kmsg.NewPtrEndTxnResponse()
	key, err := a.AuthorizedKey(req.TransactionalID, rbac.TransactionWrite)
	if err != nil {
		response.ErrorCode = Code(err, req)
		return response, nil
	}
	request := coordinator.EndRequest{
		Key:        key,
		Producer:   ProducerOf(req.ProducerID, req.ProducerEpoch),
		Decision:   txn.Abort,
		BumpsEpoch: req.Version >= endVersionBumpsEpoch,
		Connection: a.Socket.Number,
	}
	if req.Commit {
		request.Decision = txn.Commit
	}
	next, err := a.Coordinator.End(ctx, request)
	response.ErrorCode = Code(err, req)
	if err == nil {
		response.ProducerID, response.ProducerEpoch = int64(next.ID), next.Epoch
	}
	return response, ClosingError(err)
}

// ParticipantCode returns the code for an error of package participant, or false if the error is not about the shard.
func ParticipantCode(err error) (code int16, ok bool) {
	switch {
	case errors.Is(err, model.ErrNotLeader):
		return codes.NotLeaderOrFollower, true
	case errors.Is(err, fanout.ErrDeleted):
		return codes.UnknownTopicOrPartition, true
	case errors.Is(err, txnindex.ErrUnreadable):
		return codes.KafkaStorageError, true
	}
	return codes.None, false
}
