package flx

import (
	"cmp"
	"fmt"
	"maps"
	"net"
	"sync"
	"time"

	"felix/broker/health"
	"felix/netio"
	"felix/netio/udp"
)

// This file tells who is held back or refused, by name.

// maxClientName bounds the characters that are kept of the name that a client gives itself.
const maxClientName = 128

// nameClient names the stream's client to people: as it names itself, else by its principal and its host.
func (st *stream) nameClient(own, principal string) {
	if own == "" {
		host, _, _ := net.SplitHostPort(st.conn.transport.RemoteAddr().String())
		own = cmp.Or(principal, "a client") + " at " + host
	}
	st.name = health.Sanitize(fmt.Sprintf("%.*s", maxClientName, own))
}

// refusals counts, by client, the requests of the last minute that were refused for who has sent them. It may be used
// from any goroutine.
type refusals struct {
	mu       sync.Mutex
	byClient map[[2]string]*refused // by tenant and name
}

// maxRefused bounds the clients that are told apart. Further ones are counted as one.
const maxRefused = 256

type refused struct {
	last   health.Rejection
	lastAt time.Duration
	counts [12]int // of 5 s each, a ring
	at     int64   // the 5 s that it was last turned to
}

// turn forgets what is older than a minute.
func (r *refused) turn(now time.Duration) {
	const n = int64(len(r.counts))
	to := int64(now / (time.Minute / time.Duration(n)))
	for r.at = max(r.at, to-n); r.at < to; {
		r.at++
		r.counts[r.at%n] = 0
	}
}

// countRefusal counts one of the stream's client.
func (st *stream) countRefusal(r health.Rejection) {
	r.Client = st.name
	st.conn.server.CountRefusal(r)
}

// CountRefusal counts a request that was refused for who has sent it.
func (s *Server) CountRefusal(r health.Rejection) {
	all := &s.refusals
	all.mu.Lock()
	defer all.mu.Unlock()
	r.Reason = health.Sanitize(fmt.Sprintf("%.*s", 256, r.Reason))
	key := [2]string{r.Tenant, r.Client}
	if all.byClient[key] == nil && len(all.byClient) >= maxRefused {
		key, r = [2]string{}, health.Rejection{Client: "a crowd of further clients", Reason: r.Reason}
	}
	one := cmp.Or(all.byClient[key], new(refused))
	one.lastAt = s.group.NowOffCore()
	one.turn(one.lastAt)
	one.counts[one.at%int64(len(one.counts))]++
	one.last, all.byClient[key] = r, one
}

func (all *refusals) list(now time.Duration) (list []health.Rejection) {
	all.mu.Lock()
	defer all.mu.Unlock()
	maps.DeleteFunc(all.byClient, func(_ [2]string, one *refused) bool {
		one.turn(now)
		r := one.last
		r.SinceLast = health.SecondsOf(now - one.lastAt)
		for _, n := range one.counts {
			r.Count += n
		}
		if r.Count > 1 {
			list = append(list, r)
		}
		return r.Count == 0
	})
	return list
}

// Pressure is where a server's clients meet its bounds.
type Pressure struct {
	Memory   health.Memory
	Limits   []health.Limit
	Refusals []health.Rejection
	HeldBack map[string]uint64 // by tenant: times that its quota has held it back since the last call

	UDP                           health.UDP // its buffers
	Datagrams, Dropped, SentBytes uint64     // since the start; the last is of payloads, to subscriptions
}

// Pressure returns the pressure now. One goroutine calls it. It waits for nobody.
func (s *Server) Pressure() Pressure {
	limits, conns, memory := s.limits.Load(), s.listener.Stats(), s.memory.Stats()
	p := Pressure{
		Memory: health.Memory{
			Bytes: memory.Held(), BudgetBytes: memory.Budget, LimitBytes: limits.IngressBytes,
			WaitingPublishers: s.bytes.Waiting() + s.large.Waiting() + s.huge.Waiting(),
		},
		Limits: []health.Limit{
			{Resource: "clients", Setting: "max_client_connections", Used: conns.Clients,
				Max: int64(limits.Connections)},
			{Resource: "clients of one address", Setting: "max_connections_per_ip", Used: s.listener.BusiestIPClients(),
				Max: int64(limits.ConnectionsPerIP)},
			{Resource: "TCP connections", Setting: health.OpenFiles, Used: conns.TCPConnections, Max: netio.MaxTCPConnections()},
		},
		Refusals: s.refusals.list(s.group.NowOffCore()), HeldBack: s.accounts.heldBack(),
	}
	if p.Memory.WaitingPublishers > 0 {
		p.Memory.TopClient, p.Memory.TopClientBytes = s.holder()
		p.Memory.TopClientBytes = min(p.Memory.TopClientBytes, s.bytes.Held()) // a connection is charged while it waits
	}
	for _, u := range s.listener.UDPStats() {
		p.Datagrams, p.Dropped = p.Datagrams+u.PacketsReceived, p.Dropped+u.KernelDrops
		p.UDP = health.UDP{BufferBytes: u.ReadBufferBytes / 2, RequestedBufferBytes: udp.DefaultBufferBytes}
	}
	for i := range s.counts.events {
		p.SentBytes += s.counts.events[i].bytes.Load()
	}
	return p
}

// holder returns the client whose connections hold most publish bytes.
func (s *Server) holder() (name string, bytes int64) {
	held := map[string]int64{}
	for _, c := range s.connections() {
		c.mu.Lock()
		for st := range c.streams {
			if st.authenticated.Load() {
				if held[st.name] += c.bytes.Held(); held[st.name] > bytes {
					name, bytes = st.name, held[st.name]
				}
				break
			}
		}
		c.mu.Unlock()
	}
	return name, bytes
}

// GrowBuffers asks the kernel again for the receive buffers of the UDP sockets: its limit may have been raised.
func (s *Server) GrowBuffers() {
	s.listener.GrowUDPBuffers()
}

func (a *accounts) heldBack() map[string]uint64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	times := map[string]uint64{}
	for name, t := range a.byName {
		c := &t.counts
		all := c.quotaRefused.Load() + c.quotaWaited.Load() + c.quotaShed.Load() + c.quotaOther.Load()
		if all > t.reported {
			times[name], t.reported = all-t.reported, all
		}
	}
	return times
}
