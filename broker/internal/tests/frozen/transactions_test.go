package frozen

import (
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/client"
)

func writeTransactionSettings(s *tenant) {
	s.request("POST /v1/tenants", `{"tenant_id": "%s-limited"}`, s.name)
	path := s.path + "-limited"
	s.request("PUT "+path+"/quota", `{"transactional_ids": 914}`)
	s.request("POST "+path+"/rbac/policies",
		`{"subject": "role:app", "action": "transaction.write", "object": "transaction:%s-limited/default/app-*"}`, s.name)
	s.noteResponse(path+"/quota", "used")
	s.noteResponse(path + "/rbac/policies")
}

func writeNativeTransaction(s *tenant) {
	s.publishKeys("transfers", "ab")
	s.create("results", client.StreamOptions{})
	s.request("POST "+s.streams+"/transfers/groups", `{"group": "bookkeepers"}`)
	g := s.group("transfers", "bookkeepers")
	defer g.Close()
	for offset := range client.Offset(2) {
		job := s.take(g, offset)
		s.must(s.client.Transact(s.ctx, func(tx *client.Tx) error {
			return errors.Join(tx.Publish("results", job.Data), tx.Ack(job))
		}))
	}
	s.noteRecords("results", 2)
}

func checkNativeTransaction(s *tenant) { s.wantJobs("transfers", "bookkeepers", "") }

// writeKafkaTransactions leaves an aborted and a committed transaction, and an open one with a record and an offset.
func writeKafkaTransactions(s *tenant) {
	s.create("decided", client.StreamOptions{})
	s.create("undecided", client.StreamOptions{})
	c := s.kafka(kgo.TransactionalID("app"), kgo.TransactionTimeout(time.Hour))
	defer c.Close()
	begin := func(topic string) {
		s.must(c.BeginTransaction())
		s.must(c.ProduceSync(s.ctx, &kgo.Record{Topic: topic, Value: []byte(text(1000))}).FirstErr())
	}
	for _, decision := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
		begin("decided")
		s.must(c.EndTransaction(s.ctx, decision))
	}
	begin("undecided")
	s.noteRecords("decided", 1)
	id, epoch, err := c.ProducerID(s.ctx)
	s.must(err)
	s.Numbers["transactional producer"], s.Numbers["transactional epoch"] = id, int64(epoch)
	request := kmsg.TxnOffsetCommitRequest{
		TransactionalID: "app", Group: "pending", ProducerID: id, ProducerEpoch: epoch, Generation: -1,
		Topics: []kmsg.TxnOffsetCommitRequestTopic{{
			Topic: "decided", Partitions: []kmsg.TxnOffsetCommitRequestTopicPartition{{Offset: 3, LeaderEpoch: -1}},
		}},
	}
	response, err := request.RequestWith(s.ctx, c)
	s.must(err)
	s.must(kerr.ErrorForCode(response.Topics[0].Partitions[0].ErrorCode))
}

// checkKafkaTransactions commits the open transaction, unless a restore has aborted it.
func checkKafkaTransactions(s *tenant) {
	c := s.kafka()
	defer c.Close()
	wantRecords, wantOffset := 1, int64(3)
	if s.archive == backup {
		wantRecords, wantOffset = 0, -1
	}
	if s.round == 0 {
		_, count := s.readStream("undecided")
		s.equal("readable records of an open transaction", count, 0)
	}
	end := kmsg.EndTxnRequest{
		TransactionalID: "app", Commit: true,
		ProducerID: s.Numbers["transactional producer"], ProducerEpoch: int16(s.Numbers["transactional epoch"]),
	}
	ended, err := end.RequestWith(s.ctx, c)
	s.must(err)
	s.equal("the commit succeeds", ended.ErrorCode == 0, s.archive != backup)
	fetch := kmsg.OffsetFetchRequest{
		Group: "pending", RequireStable: true,
		Topics: []kmsg.OffsetFetchRequestTopic{{Topic: "decided", Partitions: []int32{0}}},
	}
	eventually(s.t, "the record and the offset have the transaction's outcome", func() bool {
		response, err := fetch.RequestWith(s.ctx, c)
		s.must(err)
		s.must(kerr.ErrorForCode(response.ErrorCode))
		p := response.Topics[0].Partitions[0]
		shards, count := s.readStream("undecided")
		hasMarker := shards[0].End == 2
		if s.archive == backup {
			hasMarker = shards[0].End > minRestoreGap
		}
		return p.ErrorCode == 0 && p.Offset == wantOffset && hasMarker && count == wantRecords
	})
}
