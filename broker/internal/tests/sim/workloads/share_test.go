package workloads

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/sharequeue"
	"felix/broker/internal/queue"
	"felix/broker/internal/tests/sim"
	"felix/wal/record"
)

// This file adds Kafka's share consumers to the key-ordered group, so that the checks of key_order_test.go apply to
// them.

const (
	shareConsumers = 3
	// shareRequestTimeout is the time after which a share consumer abandons a connection.
	shareRequestTimeout = 5 * time.Second
)

// A seed repeats its faults but not its exact history, because the listeners draw their own random numbers.
func TestSimulationOfShareConsumers(t *testing.T) {
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+max(*sim.Seeds/2, 1); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { sim.Run(t, seed, shareConsumersUnderFaults, sim.WithListeners) })
	}
}

// shareConsumersUnderFaults runs share consumers beside one native worker, while their coordinator moves.
func shareConsumersUnderFaults(w *sim.World, b *sim.History) {
	h := startJobsWith(b, 1)
	var accepted, heartbeats atomic.Int64
	for i := range shareConsumers {
		c := &shareConsumer{
			jobHistory: h, id: fmt.Sprint("member-", i), connections: map[*sim.Machine]*shareConnection{},
			accepted: &accepted, heartbeats: &heartbeats,
		}
		defer c.closeConnections()
		b.RunClient(c.step)
	}
	moveContinuously(b, []string{"kafka-groups"})
	disturbJobLeader(w, b)
	w.Eventually("a share consumer has accepted a record", func() bool { return accepted.Load() > 0 })
	b.StopClients()
	w.AwaitMovesAtRest()
	h.verify()
	w.T.Logf("share consumers accepted %d records and sent %d heartbeats", accepted.Load(), heartbeats.Load())
}

// A shareConsumer sends its requests to random brokers instead of reading metadata, so it also reaches deposed leaders.
type shareConsumer struct {
	*jobHistory
	id                   string
	accepted, heartbeats *atomic.Int64 // the successful requests of all consumers

	memberEpoch   int32
	lastHeartbeat time.Time // when the last successful heartbeat was sent
	topicID       [16]byte  // zero until the consumer has an assignment

	connectionsMu sync.Mutex
	connections   map[*sim.Machine]*shareConnection
}

type shareConnection struct {
	net.Conn
	sessionEpoch int32
}

func (c *shareConsumer) closeConnections() {
	c.connectionsMu.Lock()
	defer c.connectionsMu.Unlock()
	for _, conn := range c.connections {
		conn.Close()
	}
	clear(c.connections)
}

// connect returns the consumer's connection to a machine, or nil if it cannot connect.
func (c *shareConsumer) connect(m *sim.Machine) *shareConnection {
	c.connectionsMu.Lock()
	conn := c.connections[m]
	c.connectionsMu.Unlock()
	if conn != nil {
		return conn
	}
	ctx, cancel := context.WithTimeout(context.Background(), shareRequestTimeout)
	defer cancel()
	dialed, err := c.World.ClientNetwork.DialContext(ctx, "tcp", m.ClientAddr(sim.KafkaPort).String())
	if err != nil {
		return nil
	}
	conn = &shareConnection{Conn: dialed}
	c.connectionsMu.Lock()
	defer c.connectionsMu.Unlock()
	c.connections[m] = conn
	return conn
}

// request sends a request of a flexible version, and returns its response.
func (conn *shareConnection) request(request kmsg.Request) (kmsg.Response, error) {
	if err := conn.SetDeadline(time.Now().Add(shareRequestTimeout)); err != nil {
		return nil, err
	}
	if _, err := conn.Write(kmsg.NewRequestFormatter().AppendRequest(nil, request, 1)); err != nil {
		return nil, err
	}
	var size uint32
	if err := binary.Read(conn, binary.BigEndian, &size); err != nil {
		return nil, err
	}
	frame := make([]byte, size)
	if _, err := io.ReadFull(conn, frame); err != nil {
		return nil, err
	}
	const headerBytes = 5 // the correlation ID, and no tagged fields
	response := request.ResponseKind()
	return response, response.ReadFrom(frame[headerBytes:])
}

// step sends a heartbeat and a fetch to one broker, and handles the records. After an error, and sometimes without one,
// the consumer starts again with new connections.
func (c *shareConsumer) step(p *sim.Process, rng *rand.Rand) (mayEnd bool) {
	if conn := c.connect(p.Machine); conn != nil {
		err := c.heartbeat(conn)
		if err == nil && c.topicID != [16]byte{} {
			err = c.fetch(conn, rng)
		}
		if err != nil || rng.IntN(16) == 0 {
			c.closeConnections()
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.isDrained
}

// heartbeat checks that the member and its epoch survive every change of the coordinator.
func (c *shareConsumer) heartbeat(conn *shareConnection) error {
	sent := time.Now()
	message, err := conn.request(&kmsg.ShareGroupHeartbeatRequest{
		Version: 1, GroupID: jobGroup, MemberID: c.id, MemberEpoch: c.memberEpoch,
		SubscribedTopicNames: []string{sim.JobStream},
	})
	if err != nil {
		return err
	}
	response := message.(*kmsg.ShareGroupHeartbeatResponse)
	sessionTimeout := groups.DefaultSettings().ConsumerSessionTimeout
	switch err := kerr.ErrorForCode(response.ErrorCode); {
	case err == nil:
		c.heartbeats.Add(1)
		c.memberEpoch = response.MemberEpoch
		c.lastHeartbeat = sent
		for _, assigned := range response.Assignment.TopicPartitions {
			c.topicID = assigned.TopicID
		}
	case err == kerr.UnknownMemberID && time.Since(c.lastHeartbeat) >= sessionTimeout:
		c.memberEpoch = 0
	case !kerr.IsRetriable(err):
		c.World.T.Errorf("%s with epoch %d got %v, %v after its last heartbeat",
			c.id, c.memberEpoch, err, time.Since(c.lastHeartbeat))
	}
	return nil
}

// fetch fetches once and handles the records.
func (c *shareConsumer) fetch(conn *shareConnection, rng *rand.Rand) error {
	sent := time.Now()
	message, err := conn.request(&kmsg.ShareFetchRequest{
		Version: 2, GroupID: new(jobGroup), MemberID: &c.id, ShareSessionEpoch: conn.sessionEpoch,
		MaxWaitMillis: rng.Int32N(1000), MaxBytes: 1 << 20, MaxRecords: 1 + rng.Int32N(3),
		Topics: []kmsg.ShareFetchRequestTopic{{TopicID: c.topicID,
			Partitions: []kmsg.ShareFetchRequestTopicPartition{{}}}},
	})
	if err != nil {
		return err
	}
	response := message.(*kmsg.ShareFetchResponse)
	if err := kerr.ErrorForCode(response.ErrorCode); err != nil {
		return err
	}
	conn.sessionEpoch++
	heldUntil := sent.Add(time.Duration(response.AcquisitionLockTimeoutMillis) * time.Millisecond)
	var held []*jobDelivery
	for _, acquired := range response.Topics[0].Partitions[0].AcquiredRecords {
		for offset := acquired.FirstOffset; offset <= acquired.LastOffset; offset++ {
			held = append(held, c.addDelivery(record.Offset(offset), sent, heldUntil))
		}
	}
	for _, d := range held {
		sim.Sleep(time.Duration(rng.Int64N(int64(time.Millisecond) << rng.IntN(10))))
		if err := c.acknowledge(conn, d, rng); err != nil {
			return err
		}
	}
	return nil
}

var acknowledgementTypes = map[queue.SettleOp]int8{
	queue.Ack: sharequeue.Accept, queue.Nack: sharequeue.Release, queue.DeadLetter: sharequeue.Reject,
}

// acknowledge is like jobHistory.settle.
func (c *shareConsumer) acknowledge(conn *shareConnection, d *jobDelivery, rng *rand.Rand) error {
	op, isAbandoned := c.chooseSettlement(rng)
	if isAbandoned {
		return nil
	}
	c.beginSettlement(d, op)
	partition := kmsg.ShareAcknowledgeRequestTopicPartition{
		AcknowledgementBatches: []kmsg.ShareAcknowledgeRequestTopicPartitionAcknowledgementBatch{
			{FirstOffset: int64(d.offset), LastOffset: int64(d.offset),
				AcknowledgeTypes: []int8{acknowledgementTypes[op]}},
		},
	}
	message, err := conn.request(&kmsg.ShareAcknowledgeRequest{
		Version: 2, GroupID: new(jobGroup), MemberID: &c.id, ShareSessionEpoch: conn.sessionEpoch,
		Topics: []kmsg.ShareAcknowledgeRequestTopic{
			{TopicID: c.topicID, Partitions: []kmsg.ShareAcknowledgeRequestTopicPartition{partition}},
		},
	})
	if err != nil {
		return err
	}
	response := message.(*kmsg.ShareAcknowledgeResponse)
	if err := kerr.ErrorForCode(response.ErrorCode); err != nil {
		return err
	}
	conn.sessionEpoch++
	if op == queue.Ack && response.Topics[0].Partitions[0].ErrorCode == 0 {
		c.accepted.Add(1)
		c.update(d.offset, func(j *job) { setOnce(&j.ackReceived) })
	}
	return nil
}
