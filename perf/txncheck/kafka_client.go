package txncheck

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/netio/sockets"
)

// requestTimeout is shorter than many faults, so that a retry can overtake its first attempt.
const requestTimeout = 2 * time.Second

// errNoResponse means that a request may still be executed at any later time.
var errNoResponse = errors.New("no response")

// A kafkaClient sends single requests in exactly their version, and never retries. It is safe for concurrent use.
type kafkaClient struct {
	ctx   context.Context // closes the connections
	addrs []string

	routes *sync.Map // the index of the broker to ask about each subject

	mu   sync.Mutex
	idle [][]kafkaConn // by broker
}

type kafkaConn struct {
	net.Conn
	close context.CancelFunc
}

func newKafkaClient(ctx context.Context, addrs []string) *kafkaClient {
	return &kafkaClient{ctx: ctx, addrs: addrs, routes: new(sync.Map), idle: make([][]kafkaConn, len(addrs))}
}

// fork returns a client with the same routes and its own connections.
func (c *kafkaClient) fork() *kafkaClient {
	forked := newKafkaClient(c.ctx, c.addrs)
	forked.routes = c.routes
	return forked
}

// sendOnIdleAndClose sends a request on each idle connection, ignores the responses, and closes the connections.
func (c *kafkaClient) sendOnIdleAndClose(request kmsg.Request) {
	c.mu.Lock()
	conns := slices.Concat(c.idle...)
	clear(c.idle)
	c.mu.Unlock()
	for _, conn := range conns {
		_, _ = roundTrip(conn, request)
		conn.close()
	}
}

// send sends a request about one subject, which is a partition, a group or a transactional ID. The error includes the
// response's error code. After an error that another broker might not have, it selects the next broker for the subject.
func (c *kafkaClient) send(subject string, request kmsg.Request) (kmsg.Response, error) {
	route, _ := c.routes.LoadOrStore(subject, 0)
	broker := route.(int)
	response, err := c.sendTo(broker, request)
	if isRetriable(err) && err != kerr.ConcurrentTransactions && err != kerr.UnstableOffsetCommit {
		c.routes.CompareAndSwap(subject, broker, (broker+1)%len(c.addrs))
	}
	return response, err
}

func isRetriable(err error) bool {
	if code, ok := errors.AsType[*kerr.Error](err); ok {
		return code.Retriable || code == kerr.ConcurrentTransactions
	}
	return err != nil
}

func (c *kafkaClient) sendTo(broker int, request kmsg.Request) (kmsg.Response, error) {
	conn, err := c.connect(broker)
	if err != nil {
		return nil, err
	}
	response, err := roundTrip(conn, request)
	if err != nil {
		conn.close()
		return nil, fmt.Errorf("%w: %v", errNoResponse, err)
	}
	c.mu.Lock()
	c.idle[broker] = append(c.idle[broker], conn)
	c.mu.Unlock()
	return response, kerr.ErrorForCode(errorCode(response))
}

func (c *kafkaClient) connect(broker int) (kafkaConn, error) {
	c.mu.Lock()
	if idle := c.idle[broker]; len(idle) > 0 {
		defer c.mu.Unlock()
		c.idle[broker] = idle[1:]
		return idle[0], nil
	}
	c.mu.Unlock()
	dialCtx, cancel := context.WithTimeout(c.ctx, requestTimeout)
	defer cancel()
	conn, err := sockets.FromContext(c.ctx).DialContext(dialCtx, "tcp", c.addrs[broker])
	if err != nil {
		return kafkaConn{}, err
	}
	ctx, closeConn := context.WithCancel(c.ctx)
	context.AfterFunc(ctx, func() { conn.Close() })
	return kafkaConn{conn, closeConn}, nil
}

func roundTrip(conn net.Conn, request kmsg.Request) (kmsg.Response, error) {
	if err := conn.SetDeadline(time.Now().Add(requestTimeout)); err != nil {
		return nil, err
	}
	if _, err := conn.Write(kmsg.NewRequestFormatter().AppendRequest(nil, request, 0)); err != nil {
		return nil, err
	}
	var length [4]byte
	if _, err := io.ReadFull(conn, length[:]); err != nil {
		return nil, err
	}
	frame := make([]byte, binary.BigEndian.Uint32(length[:]))
	if _, err := io.ReadFull(conn, frame); err != nil {
		return nil, err
	}
	headerBytes := 4 // the correlation ID
	if request.IsFlexible() {
		headerBytes++ // the empty list of tags
	}
	response := request.ResponseKind()
	return response, response.ReadFrom(frame[headerBytes:])
}

// errorCode returns the error code of the response to a request with at most one partition.
func errorCode(response kmsg.Response) int16 {
	switch r := response.(type) {
	case *kmsg.FindCoordinatorResponse:
		return r.ErrorCode
	case *kmsg.InitProducerIDResponse:
		return r.ErrorCode
	case *kmsg.AddOffsetsToTxnResponse:
		return r.ErrorCode
	case *kmsg.EndTxnResponse:
		return r.ErrorCode
	case *kmsg.AddPartitionsToTxnResponse:
		return r.Topics[0].Partitions[0].ErrorCode
	case *kmsg.ProduceResponse:
		return r.Topics[0].Partitions[0].ErrorCode
	case *kmsg.TxnOffsetCommitResponse:
		return r.Topics[0].Partitions[0].ErrorCode
	case *kmsg.ListOffsetsResponse:
		return r.Topics[0].Partitions[0].ErrorCode
	case *kmsg.OffsetFetchResponse:
		if r.ErrorCode != 0 {
			return r.ErrorCode
		}
		return r.Topics[0].Partitions[0].ErrorCode
	case *kmsg.FetchResponse:
		if r.ErrorCode != 0 {
			return r.ErrorCode
		}
		return r.Topics[0].Partitions[0].ErrorCode
	}
	panic(fmt.Sprintf("BUG: unexpected response %T", response))
}

// findCoordinators makes the cluster create the coordinators of groups and of transactions.
func (c *kafkaClient) findCoordinators() error {
	_, groupErr := c.send("", &kmsg.FindCoordinatorRequest{Version: 3, CoordinatorKey: "any"})
	_, transactionErr := c.send("", &kmsg.FindCoordinatorRequest{Version: 3, CoordinatorKey: "any", CoordinatorType: 1})
	return errors.Join(groupErr, transactionErr)
}
