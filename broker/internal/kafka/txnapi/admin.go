package txnapi

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/adminapi"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
	"felix/broker/rbac"
)

// This file has the requests with which tools list, describe and abort transactions.

// Approximate sizes in responses, without the names.
const (
	listedTransactionBytes = 32
	describedProducerBytes = 40
	participantBytes       = 8
)

// transactionStates holds the names of all states in Kafka. felix never reports the last two.
var transactionStates = []string{
	"Empty", "Ongoing", "PrepareCommit", "PrepareAbort", "CompleteCommit", "CompleteAbort", "Dead", "PrepareEpochFence",
}

// ListTransactions lists the transactional IDs that this broker coordinates. Clients ask every broker.
func (a *Transactions) ListTransactions(
	ctx context.Context, req *kmsg.ListTransactionsRequest,
) (*kmsg.ListTransactionsResponse, error) {
	grants, _, err := a.Client.Session.Grants()
	if err != nil {
		return nil, err
	}
	response := kmsg.NewPtrListTransactionsResponse()
	for _, state := range connection.Distinct(req.StateFilters) {
		if !slices.Contains(transactionStates, state) {
			response.UnknownStateFilters = append(response.UnknownStateFilters, state)
		}
	}
	tenant := a.Client.Session.Tenant
	const viewActions = rbac.ViewTransactionActions | rbac.KafkaTransactionDescribe
	if grants.AllowedActionsWithin(rbac.ObjectAt(tenant, a.Client.Namespace))&viewActions == 0 {
		return response, nil
	}
	all, err := a.Coordinator.ListLocal(ctx, coordinator.Filter{Tenant: tenant, Namespace: a.Client.Namespace})
	response.ErrorCode = Code(err, req)
	matchesState, matchesProducer := newSetFilter(req.StateFilters), newSetFilter(req.ProducerIDFilters)
	responseBytes := 0
	for _, d := range all {
		switch {
		case d.Key.IsNative, !matchesState(d.State.String()), !matchesProducer(int64(d.Producer.ID)):
		case req.DurationFilterMillis >= 0 && d.Age.Milliseconds() <= req.DurationFilterMillis:
		case grants.AllowedActions(rbac.TransactionObject(tenant, a.Client.Namespace, d.Key.Name))&viewActions != 0:
			responseBytes += listedTransactionBytes + len(d.Key.Name)
			response.TransactionStates = append(response.TransactionStates, kmsg.ListTransactionsResponseTransactionState{
				TransactionalID: d.Key.Name, ProducerID: int64(d.Producer.ID), TransactionState: d.State.String(),
			})
		}
	}
	return response, a.Resources.AwaitResponseBudget(ctx, responseBytes)
}

// newSetFilter returns a function that reports whether a value is in values. An empty list matches all values.
func newSetFilter[T comparable](values []T) func(T) bool {
	set := make(map[T]bool)
	for _, value := range values {
		set[value] = true
	}
	return func(value T) bool { return len(set) == 0 || set[value] }
}

func (a *Transactions) DescribeTransactions(
	ctx context.Context, req *kmsg.DescribeTransactionsRequest,
) (*kmsg.DescribeTransactionsResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, adminapi.RequestTimeout)
	defer cancel()
	response := kmsg.NewPtrDescribeTransactionsResponse()
	responseBytes := 0
	for _, id := range connection.Distinct(req.TransactionalIDs) {
		state, err := a.describeTransaction(ctx, id)
		state.TransactionalID = id
		state.ErrorCode = Code(err, req)
		response.TransactionStates = append(response.TransactionStates, state)
		bytes := listedTransactionBytes + len(id)
		for _, topic := range state.Topics {
			bytes += len(topic.Topic) + len(topic.Partitions)*participantBytes
		}
		if err := a.Resources.ChargeDescription(a.Socket.Ctx, bytes); err != nil {
			return nil, err
		}
		responseBytes += bytes
	}
	return response, a.Resources.AwaitResponseBudget(a.Socket.Ctx, responseBytes)
}

// describeTransaction omits the topics that have been deleted or that the client may not see.
func (a *Transactions) describeTransaction(
	ctx context.Context, id string,
) (state kmsg.DescribeTransactionsResponseTransactionState, err error) {
	key, err := a.AuthorizedKey(id, rbac.ViewTransactionActions)
	if err != nil {
		return state, err
	}
	d, err := a.Coordinator.Describe(ctx, key)
	if err != nil {
		return state, err
	}
	state.State = d.State.String()
	state.TimeoutMillis = int32(d.Timeout.Milliseconds())
	state.ProducerID, state.ProducerEpoch = int64(d.Producer.ID), d.Producer.Epoch
	state.StartTimestamp = cmp.Or(d.StartMillis, -1)
	partitions := make(map[uint64][]int32)
	for _, p := range d.Participants {
		if p.Kind == txn.Records {
			partitions[p.Stream] = append(partitions[p.Stream], int32(p.Shard))
		}
	}
	for _, streamID := range slices.Sorted(maps.Keys(partitions)) {
		stream := a.Client.Session.StreamByID(a.Client.Namespace, streamID)
		if stream != nil && a.Client.MayDescribe(stream) {
			state.Topics = append(state.Topics, kmsg.DescribeTransactionsResponseTransactionStateTopic{
				Topic: stream.Config.Name, Partitions: partitions[streamID],
			})
		}
	}
	return state, nil
}

func (a *Transactions) DescribeProducers(
	ctx context.Context, req *kmsg.DescribeProducersRequest,
) (*kmsg.DescribeProducersResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, adminapi.RequestTimeout)
	defer cancel()
	response := kmsg.NewPtrDescribeProducersResponse()
	resolver := metadata.Resolver{Client: a.Client}
	seen := make(map[*shard.Shard]bool)
	responseBytes := 0
	for _, topic := range req.Topics {
		result := kmsg.DescribeProducersResponseTopic{Topic: topic.Topic}
		shards := resolver.ShardsOf(&connection.DescribeProducersRequirement, topic.Topic)
		for _, index := range topic.Partitions {
			s, code := shards.At(index)
			if seen[s] {
				continue
			}
			partition := kmsg.DescribeProducersResponseTopicPartition{Partition: index, ErrorCode: code}
			if s != nil {
				seen[s] = true
				a.addActiveProducers(ctx, &partition, s)
			}
			result.Partitions = append(result.Partitions, partition)
			bytes := len(partition.ActiveProducers) * describedProducerBytes
			if err := a.Resources.ChargeDescription(a.Socket.Ctx, bytes); err != nil {
				return nil, err
			}
			responseBytes += bytes
		}
		response.Topics = append(response.Topics, result)
	}
	return response, a.Resources.AwaitResponseBudget(a.Socket.Ctx, responseBytes)
}

// addActiveProducers adds the producers of s, or an error, to the response for its partition. Only its secret ID protects
// a producer without transactions from other publishers, so a client must manage the topic to see such producers.
func (a *Transactions) addActiveProducers(
	ctx context.Context, to *kmsg.DescribeProducersResponseTopicPartition, s *shard.Shard,
) {
	producers, err := participant.DescribeProducers(ctx, s)
	to.ErrorCode, to.ErrorMessage = describeProducersCode(err), codes.Message(err)
	seesAll := a.Client.Session.Allows(rbac.KafkaManageTopic, service.PermissionObject(s.Stream()))
	for _, p := range producers {
		if !p.IsTransactional && !seesAll {
			continue
		}
		active := kmsg.DescribeProducersResponseTopicPartitionActiveProducer{
			ProducerID: int64(p.ID), ProducerEpoch: int32(p.Epoch), LastSequence: p.LastSequence,
			LastTimestamp: -1, CoordinatorEpoch: -1, CurrentTxnStartOffset: -1,
		}
		if p.Open != nil {
			active.CurrentTxnStartOffset = int64(p.Open.FirstOffset)
			// Tools search for hanging transactions by this time.
			active.LastTimestamp = a.Now().Add(-p.Open.Age).UnixMilli()
		}
		to.ActiveProducers = append(to.ActiveProducers, active)
	}
}

// describeProducersCode returns the code for an error of participant.DescribeProducers, or codes.None for nil.
func describeProducersCode(err error) int16 {
	if code, ok := ParticipantCode(err); ok {
		return code
	}
	return codes.Of(err)
}

// WriteTxnMarkers lets a tool abort the transaction that a producer has open in a partition. Kafka writes the marker to
// that partition alone. Here the coordinator aborts the whole transaction, unless it has decided to commit it.
func (a *Transactions) WriteTxnMarkers(
	ctx context.Context, req *kmsg.WriteTxnMarkersRequest,
) (*kmsg.WriteTxnMarkersResponse, error) {
	admin := adminapi.NewRequest(ctx, a.Client)
	response := kmsg.NewPtrWriteTxnMarkersResponse()
	for _, marker := range req.Markers {
		result := kmsg.WriteTxnMarkersResponseMarker{ProducerID: marker.ProducerID}
		isAborted := false
		for _, topic := range marker.Topics {
			topicResult := kmsg.WriteTxnMarkersResponseMarkerTopic{Topic: topic.Topic}
			shards := admin.ShardsOf(&connection.DescribeRequirement, topic.Topic)
			for _, index := range topic.Partitions {
				s, code := shards.At(index)
				if marker.Committed {
					code = codes.InvalidRequest
				} else if s != nil && !isAborted {
					code = a.abortOpenTransaction(admin, s, ProducerOf(marker.ProducerID, marker.ProducerEpoch))
					isAborted = code == codes.None
				}
				topicResult.Partitions = append(topicResult.Partitions,
					kmsg.WriteTxnMarkersResponseMarkerTopicPartition{Partition: index, ErrorCode: code})
			}
			result.Topics = append(result.Topics, topicResult)
		}
		response.Markers = append(response.Markers, result)
	}
	return response, nil
}

// abortOpenTransaction aborts the transaction that a producer has open in s, and returns the code for the response.
func (a *Transactions) abortOpenTransaction(admin *adminapi.Request, s *shard.Shard, producer txn.Producer) int16 {
	if err := admin.BeginItem(); err != nil {
		return codes.OfAdmin(err)
	}
	producers, err := participant.DescribeProducers(admin.Ctx, s)
	if err != nil {
		return describeProducersCode(err)
	}
	i := slices.IndexFunc(producers, func(p participant.ProducerState) bool {
		return p.ID == producer.ID && p.Open != nil
	})
	if i < 0 {
		return codes.InvalidTxnState
	}
	err = a.abortTransaction(admin.Ctx, producers[i].Open.Transaction, producer)
	return Code(err, &kmsg.WriteTxnMarkersRequest{})
}

// abortTransaction authorizes, executes and audits the abort of t, which must have the given producer and epoch.
func (a *Transactions) abortTransaction(ctx context.Context, t txn.Transaction, producer txn.Producer) error {
	// Kafka requires ALTER on the cluster, so no ACL that felix accepts allows this request.
	if err := a.authorizeTransaction(t.Key, rbac.TransactionWrite, 0); err != nil {
		return err
	}
	if t.ID.Producer != producer {
		return txn.ErrFenced
	}
	err := a.Coordinator.Abort(ctx, t.Key, t.ID)
	event := catalog.AuditEvent{Tenant: t.Key.Tenant, Action: "abort_transaction", Object: t.Key.String()}
	switch {
	case errors.Is(err, txn.ErrUnavailable):
		event.Reason = "the outcome is unknown: " + err.Error()
	case err != nil:
		return err
	}
	a.Client.Session.Audit(event)
	return err
}
