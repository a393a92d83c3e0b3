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
	Group    *core.Group
	Service  *service.Service
	Listener *netio.Server
	UseTLS   bool
	APIs     map[kmsg.Key]*api // the offered APIs

	ChunkPool         flow.ChunkPool
	ExpensiveRequests *fair.Semaphore // see maxExpensiveRequests
}

// parts holds the parts of a connection in one allocation. The connection's reader owns all fields of the parts that
// are not atomic and whose comments name no other owner.
type parts struct {
	Socket    socket
	Client    client
	Request   request // the request that is being executed
	Resources requestResources
	Responses responseQueue
}

// Init connects the parts to each other and to a stream. The caller must call c.Socket.Cancel when the connection has
// ended.
func (c *parts) Init(p *port, transport *netio.Conn, recv netio.ReceiveStream, send netio.SendStream) {
	c.Socket.init(p, transport, recv, send)
	c.Client = client{Socket: &c.Socket, Service: p.Service}
	c.Resources = requestResources{client: &c.Client, expensiveRequests: p.ExpensiveRequests}
	c.Responses = responseQueue{socket: &c.Socket, shares: &c.Client.Shares, shrunk: make(chan struct{}, 1)}
	c.Request = request{
		socket: &c.Socket, client: &c.Client, Resources: &c.Resources, Responses: &c.Responses,
		ChunkPool: &p.ChunkPool,
	}
}
