package kafka_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/kafka/groups"
	"felix/broker/rbac"
	"felix/netio/memnet"
)

// offsetOf returns a request that commits an offset for partition 0 on behalf of m.
func (p *transactor) offsetOf(m *rawMember, version int16, offset int64) *kmsg.TxnOffsetCommitRequest {
	return &kmsg.TxnOffsetCommitRequest{
		Version: version, TransactionalID: p.name, ProducerID: p.id, ProducerEpoch: p.epoch,
		Group: m.group, MemberID: m.id, Generation: m.generation,
		Topics: []kmsg.TxnOffsetCommitRequestTopic{
			{Topic: "t", Partitions: []kmsg.TxnOffsetCommitRequestTopicPartition{{Offset: offset, LeaderEpoch: -1}}},
		},
	}
}

func (m *rawMember) stableFetch() *kmsg.OffsetFetchRequest {
	return &kmsg.OffsetFetchRequest{
		Version: 7, Group: m.group, RequireStable: true,
		Topics: []kmsg.OffsetFetchRequestTopic{{Topic: "t", Partitions: []int32{0, 1}}},
	}
}

func TestTransactionalOffsets(t *testing.T) {
	versions := map[dialect][]int16{oldestDialect: {0, 1, 2, 3}, middleDialect: {4}, kip890Dialect: {5}}
	forEachDialect(t, func(t *testing.T, b *testBroker, p *transactor) {
		m := newRawMember(b.dialRaw(), "g")
		write := func(version int16, offset int64) *kmsg.TxnOffsetCommitRequest {
			if p.dialect != kip890Dialect {
				p.wantCodes("", p.addGroup())
			}
			request := p.offsetOf(m, version, offset)
			p.wantCodes("", request)
			m.wantCodes("UNSTABLE_OFFSET_COMMIT", m.stableFetch())
			return request
		}
		for _, version := range versions[p.dialect] {
			late := write(version, 1)
			m.wantOffsets("")
			p.finish(txn.Abort)
			p.wantCodes(p.notOpen, late)
			m.wantCodes("", m.stableFetch())
			m.wantListed("")
		}
		version := versions[p.dialect][0]
		write(version, 2)
		p.finish(txn.Commit)
		m.wantOffsets("t/0=2")

		late := write(version, 3)
		b.restart()
		m.reconnect(b)
		m.wantCodes("UNSTABLE_OFFSET_COMMIT", m.stableFetch())
		memnet.Advance(transactionTimeout)
		waitFor(t, "the abort of the abandoned transaction", func() bool {
			return m.do(m.stableFetch()).(*kmsg.OffsetFetchResponse).Topics[0].Partitions[0].Offset == 2
		})
		m.wantCodes("INVALID_PRODUCER_EPOCH", late)
	})
}

func TestTransactionalOffsetsOfFormerMembersAreRejected(t *testing.T) {
	t.Parallel()
	b := startBroker(t, withoutInitialDelay)
	b.createTopic("t", 1)
	p := newTransactor(b.dialRaw(), kip890Dialect, "app")
	classic := newRawMember(b.dialRaw(), "classic")
	wantGroupError(t, "join", classic.join("consumer", "t"), nil)
	epoch := p.expectHeartbeat(consumerJoin("consumer", "m", "t"), nil).MemberEpoch
	for _, m := range []*rawMember{classic, {p.rawConn, "consumer", "m", epoch}} {
		p.wantCodes("", p.offsetOf(newRawMember(nil, m.group), 5, 1))
		p.wantCodes("", p.offsetOf(m, 5, 2))
		p.wantCodes("ILLEGAL_GENERATION", p.offsetOf(&rawMember{nil, m.group, m.id, m.generation - 1}, 5, 3))
		p.wantCodes("UNKNOWN_MEMBER_ID", p.offsetOf(&rawMember{nil, m.group, "former", m.generation}, 5, 4))
		p.wantCodes("ILLEGAL_GENERATION", p.offsetOf(&rawMember{nil, "missing", m.id, m.generation}, 5, 5))
		p.finish(txn.Commit)
		m.wantOffsets("t/0=2")
	}
}

func TestPermissionsAndLimitsOfTransactionalOffsets(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createTopic("t", 1)
	b.changeAccess(rbac.Change{Quota: &rbac.Quota{Groups: 1}})
	const owner = "transaction.write transaction:default/default/app"
	const otherTopic = "group.consume group:default/default/u/g"
	key := b.createKey("app", owner, "group.consume namespace:default/default")
	p := newTransactor(b.dialRawWithKey(key), kip890Dialect, "app")
	request := p.offsetOf(newRawMember(nil, "g"), 5, 1)
	consumer := b.dialRawWithKey(b.createKey("consumer", otherTopic))
	consumer.wantCodes("TRANSACTIONAL_ID_AUTHORIZATION_FAILED", request)
	b.dialRawWithKey(b.createKey("owner", owner)).wantCodes("GROUP_AUTHORIZATION_FAILED", request)
	b.dialRawWithKey(b.createKey("both", owner, otherTopic)).wantCodes("TOPIC_AUTHORIZATION_FAILED", request)
	p.wantCodes("", request)
	newRawMember(consumer, "g").wantOffsets("GROUP_AUTHORIZATION_FAILED")

	p.wantCodes("INVALID_COMMIT_OFFSET_SIZE", p.offsetOf(newRawMember(nil, "second"), 5, 1))
	p.wantCodes("INVALID_GROUP_ID", p.offsetOf(newRawMember(nil, "\xff"), 5, 1))
	request.Topics[0].Partitions[0].Metadata = new(strings.Repeat("m", groups.MaxMetadataBytes+1))
	p.wantCodes("OFFSET_METADATA_TOO_LARGE", request)
}

func TestPendingOffsetsSurviveFailover(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testPendingOffsetsSurviveFailover)
}

func testPendingOffsetsSurviveFailover(t *testing.T) {
	brokers := startCluster(t)
	brokers[0].createTopic("t", 2)
	ctx, client := testContext(t), brokers[0].newClient()
	p := &transactor{dialect: kip890Dialect, name: "app", id: -1, epoch: -1}
	init := p.init()
	init.TransactionTimeoutMillis = 600_000
	producer, err := init.RequestWith(ctx, client)
	must(t, err)
	p.id, p.epoch = producer.ProducerID, producer.ProducerEpoch
	m := newRawMember(brokers[0].dialRaw(), "g")
	m.onCoordinator(brokers, func() int16 {
		return m.do(p.offsetOf(m, 5, 7)).(*kmsg.TxnOffsetCommitResponse).Topics[0].Partitions[0].ErrorCode
	})
	first := m.reconnect(brokers...)
	others := slices.DeleteFunc(slices.Clone(brokers), func(b *testBroker) bool { return b == first })
	must(t, first.Close())
	awaitFetch := func(offset int64, code int16) {
		waitFor(t, "the state of the offset", func() bool {
			m.reconnect(others...)
			topics := m.do(m.stableFetch()).(*kmsg.OffsetFetchResponse).Topics
			return len(topics) > 0 && topics[0].Partitions[0].Offset == offset && topics[0].Partitions[0].ErrorCode == code
		})
	}
	awaitFetch(-1, kerr.UnstableOffsetCommit.Code)
	client = others[0].newClient()
	waitFor(t, "the commit", func() bool {
		response, err := p.end(txn.Commit).RequestWith(ctx, client)
		return err == nil && response.ErrorCode == 0
	})
	awaitFetch(7, 0)
}
