package kafka

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/service"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
)

// A port holds the state that all connections of a listener share.
type port struct {
	group    *core.Group
	service  *service.Service
	listener *netio.Server
	useTLS   bool
	apis     map[kmsg.Key]*api // the offered APIs

	chunkPool         flow.ChunkPool
	expensiveRequests *fair.Semaphore // see maxExpensiveRequests
}

// parts holds the parts of a connection in one allocation. The connection's reader owns all fields of the parts that
// are not atomic and whose comments name no other owner.
type parts struct {
	socket    socket
	client    client
	request   request // the request that is being executed
	resources requestResources
	responses responseQueue
}

// init connects the parts to each other and to a stream. The caller must call c.socket.cancel when the connection has
// ended.
func (c *parts) init(p *port, transport *netio.Conn, recv netio.ReceiveStream, send netio.SendStream) {
	c.socket.init(p, transport, recv, send)
	c.client = client{socket: &c.socket, service: p.service}
	c.resources = requestResources{client: &c.client, expensiveRequests: p.expensiveRequests}
	c.responses = responseQueue{socket: &c.socket, shares: &c.client.shares, shrunk: make(chan struct{}, 1)}
	c.request = request{
		socket: &c.socket, client: &c.client, resources: &c.resources, responses: &c.responses,
		chunkPool: &p.chunkPool,
	}
}
