package groupapi

import (
	"context"
	"errors"
	"unicode/utf8"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/consumer"
	"felix/broker/internal/kafka/txnapi"
	"felix/broker/rbac"
)

// txnOffsetCommitVersionAddsGroup is the first version of TxnOffsetCommit that needs no AddOffsetsToTxn (KIP-890).
const txnOffsetCommitVersionAddsGroup = 5

func (a *Groups) TxnOffsetCommit(
	ctx context.Context, req *kmsg.TxnOffsetCommitRequest,
) (*kmsg.TxnOffsetCommitResponse, error) {
	key, keyErr := a.Transactions.AuthorizedKey(req.TransactionalID, rbac.TransactionWrite)
	caller, groupErr := newGroupCaller(a.Client, req.Group, rbac.GroupConsume)
	groupCode := txnapi.Code(keyErr, req)
	if groupCode == codes.None {
		groupCode = caller.code(groupErr)
	}
	// Below version 3, these fields have the values of a client that is not a member.
	sender := groups.Sender{
		MemberID: req.MemberID, InstanceID: emptyIfNull(req.InstanceID), Generation: req.Generation,
	}
	producer := groups.Producer{
		Key: key, Producer: txnapi.ProducerOf(req.ProducerID, req.ProducerEpoch),
		MayAdd: req.Version >= txnOffsetCommitVersionAddsGroup,
	}
	store := func(commits []groups.Commit) error {
		return a.Coordinator.CommitInTransaction(ctx, caller.Caller, sender, producer, commits)
	}
	codeOf := func(err error) int16 { return caller.transactionalCommitCode(err, req) }
	response := kmsg.NewPtrTxnOffsetCommitResponse()
	for _, topic := range caller.commitOffsets(a.Topology, toCommitTopics(req.Topics), groupCode, store, codeOf) {
		results := make([]kmsg.TxnOffsetCommitResponseTopicPartition, len(topic.Partitions))
		for i, p := range topic.Partitions {
			results[i] = kmsg.TxnOffsetCommitResponseTopicPartition(p)
		}
		response.Topics = append(response.Topics,
			kmsg.TxnOffsetCommitResponseTopic{Topic: topic.Topic, Partitions: results})
	}
	return response, nil
}

// toCommitTopics converts the offsets of a TxnOffsetCommit request to those of an OffsetCommit request.
func toCommitTopics(requested []kmsg.TxnOffsetCommitRequestTopic) []kmsg.OffsetCommitRequestTopic {
	topics := make([]kmsg.OffsetCommitRequestTopic, len(requested))
	for i, topic := range requested {
		partitions := make([]kmsg.OffsetCommitRequestTopicPartition, len(topic.Partitions))
		for j, p := range topic.Partitions {
			partitions[j] = kmsg.OffsetCommitRequestTopicPartition{
				Partition: p.Partition, Offset: p.Offset, LeaderEpoch: p.LeaderEpoch, Metadata: p.Metadata,
			}
		}
		topics[i] = kmsg.OffsetCommitRequestTopic{Topic: topic.Topic, Partitions: partitions}
	}
	return topics
}

// transactionalCommitCode is like commitCode for an error of either coordinator. Producers do not know the codes of the
// consumer protocol, so they learn of a stale epoch as an illegal generation.
func (g *groupCaller) transactionalCommitCode(err error, req kmsg.Request) int16 {
	if errors.Is(err, groups.ErrQuotaReached) {
		return codes.InvalidCommitOffsetSize
	}
	switch code := g.code(err); code {
	case codes.GroupIDNotFound, int16(consumer.StaleMemberEpoch):
		return codes.IllegalGeneration
	case codes.UnknownServerError:
		return txnapi.Code(err, req)
	default:
		return code
	}
}

func (a *Groups) AddOffsetsToTxn(
	ctx context.Context, req *kmsg.AddOffsetsToTxnRequest,
) (*kmsg.AddOffsetsToTxnResponse, error) {
	response := kmsg.NewPtrAddOffsetsToTxnResponse()
	key, err := a.Transactions.AuthorizedKey(req.TransactionalID, rbac.TransactionWrite)
	if err != nil {
		response.ErrorCode = txnapi.Code(err, req)
		return response, nil
	}
	// TxnOffsetCommit authorizes the topics.
	caller, err := newGroupCaller(a.Client, req.Group, rbac.GroupConsume)
	switch {
	case err != nil:
		response.ErrorCode = caller.code(err)
	case len(req.Group) > groups.MaxNameBytes, !utf8.ValidString(req.Group):
		response.ErrorCode = codes.InvalidGroupID
	case !caller.MayUseAnyTopic():
		response.ErrorCode = caller.code(&groups.ForbiddenError{})
	default:
		offsets := txn.Participant{Kind: txn.Offsets, Group: req.Group}
		err = a.Transactions.AddParticipants(ctx, key, txnapi.ProducerOf(req.ProducerID, req.ProducerEpoch), offsets)
		response.ErrorCode = txnapi.Code(err, req)
	}
	return response, txnapi.ClosingError(err)
}
