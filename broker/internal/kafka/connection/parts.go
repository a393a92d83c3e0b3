package connection

import (
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/service"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
)

// A Port holds the state that all connections of a listener share.
type Port struct {
	Group    *core.Group
	Service  *service.Service
	Listener *netio.Server
	UseTLS   bool
	APIs     map[kmsg.Key]*API // the offered APIs

	ChunkPool         flow.ChunkPool
	ExpensiveRequests *fair.Semaphore // see MaxExpensiveRequests
}

// Parts holds the parts of a connection in one allocation. The connection's reader owns all fields of the parts that
// are not atomic and whose comments name no other owner.
type Parts struct {
	Socket    Socket
	Client    Client
	Request   Request // the request that is being executed
	Resources Resources
	Responses ResponseQueue
}

// Init connects the parts to each other and to a stream. The caller must call c.Socket.Cancel when the connection has
// ended.
func (c *Parts) Init(p *Port, transport *netio.Conn, recv netio.ReceiveStream, send netio.SendStream) {
	c.Socket.init(p, transport, recv, send)
	c.Client = Client{Socket: &c.Socket, Service: p.Service}
	c.Resources = Resources{client: &c.Client, expensiveRequests: p.ExpensiveRequests}
	c.Responses = ResponseQueue{socket: &c.Socket, shares: &c.Client.Shares, shrunk: make(chan struct{}, 1)}
	c.Request = Request{
		socket: &c.Socket, client: &c.Client, Resources: &c.Resources, Responses: &c.Responses,
		ChunkPool: &p.ChunkPool,
	}
}
