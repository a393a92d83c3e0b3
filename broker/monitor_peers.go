package broker

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"

	"felix/broker/health"
	"felix/broker/inner/cluster"
	"felix/broker/inner/flx"
	"felix/replicate/placement"
)

// This file lets any broker answer for its cluster.

// An inquiry asks another broker for its report, or for a page of its subscriptions.
type inquiry struct {
	Whole         bool                   `json:",omitempty"` // not the brief report
	Subscriptions *flx.SubscriptionQuery `json:",omitempty"`
}

// A brief is the answer with a report.
type brief struct {
	Report  *health.Report
	Wall    time.Time
	Emptied []string `json:",omitempty"`

	at    time.Duration // when it came
	ahead time.Duration // that clock of this broker's, at least
}

// briefLife is how long a report stands in for one that does not come.
const briefLife = 3 * health.Interval

type subscriptionPage struct {
	Page []flx.SubscriptionInfo
	More bool
}

// answer implements cluster.Config.HandleQuery.
func (b *Broker) answer(ctx context.Context, question json.RawMessage) (any, error) {
	var q inquiry
	if err := json.Unmarshal(question, &q); err != nil {
		return nil, err
	}
	if q.Subscriptions != nil {
		page, more, err := b.server.Subscriptions(ctx, *q.Subscriptions)
		return subscriptionPage{page, more}, err
	}
	a := brief{Report: b.monitor.report(), Wall: b.wall()}
	if a.Report == nil {
		return nil, errors.New("it starts")
	}
	if q.Whole {
		a.Report = a.Report.WithoutRemoteStreams()
	} else {
		a.Report = a.Report.Summary()
	}
	for name := range b.monitor.emptied.Range {
		a.Emptied = append(a.Emptied, name.(string))
	}
	return a, nil
}

// inquire asks all other brokers that are heard and know the question, at the same time, and calls take for one
// answer after the other.
func inquire[A any](ctx context.Context, n *cluster.Node, q inquiry, take func(from string, answer A)) (err error) {
	var mu sync.Mutex
	var asking sync.WaitGroup
	v := n.View()
	for id, said := range v.Statuses {
		if id == n.Self || said.Version < 2 {
			continue
		}
		asking.Go(func() {
			var answer A
			failed := n.Query(ctx, id, q, &answer)
			mu.Lock()
			defer mu.Unlock()
			if err = errors.Join(err, failed); failed == nil {
				take(v.NodeName(id), answer)
			}
		})
	}
	asking.Wait()
	return err
}

// askPeers fetches the brief reports, and looks after the brokers that are away.
func (m *monitor) askPeers() {
	n := m.b.member.Node()
	if n == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*monitorPatience)
	defer cancel()
	asked := m.b.wall()
	_ = inquire(ctx, n, inquiry{}, func(from string, a brief) { // who stays silent becomes a problem
		// Its clock was read between the two readings of this one, however slow the link.
		a.at, a.ahead = m.b.elapsed(), max(a.Wall.Sub(m.b.wall()), 0)+min(a.Wall.Sub(asked), 0)
		m.briefs[from] = a
	})
	maps.DeleteFunc(m.briefs, func(_ string, a brief) bool { return m.b.elapsed()-a.at > briefLife })
	v := n.View()
	for _, node := range v.NodesIn(placement.Active, placement.Draining) {
		if v.Unreachable[node.ID] == 0 {
			m.emptied.Delete(node.Name)
		} else if v.Unreachable[node.ID] > health.Interval && !m.isEmptied(node.Name) &&
			runsAlone(ctx, node, n.ClientAddr(node.ID)) {
			m.emptied.Store(node.Name, true)
		}
	}
}

// runsAlone reports whether a broker serves clients at the address of a node and has no port for other brokers. A
// member opens that one first.
func runsAlone(ctx context.Context, node placement.Node, clientAddr string) bool {
	// Nothing is sent, so it does not matter who answers.
	dialer := tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true, NextProtos: []string{flx.ALPN}}}
	c, err := dialer.DialContext(ctx, "tcp", clientAddr)
	if err != nil {
		return false
	}
	c.Close()
	if c, err = new(net.Dialer).DialContext(ctx, "tcp", node.Addr); err == nil {
		c.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED)
}

func (m *monitor) isEmptied(name string) bool {
	_, emptied := m.emptied.Load(name)
	for _, a := range m.briefs {
		emptied = emptied || slices.Contains(a.Emptied, name)
	}
	return emptied
}

// mergePeers returns the status of this broker's report, the brief ones, and what its node knows.
func (m *monitor) mergePeers(own *health.Report) *health.Status {
	reports, clocks := []*health.Report{own}, []time.Duration{0}
	for _, a := range m.briefs {
		reports, clocks = append(reports, a.Report), append(clocks, a.ahead)
	}
	s, median := health.Merge(reports...), health.Median(clocks)
	for i := range s.Brokers {
		s.Brokers[i].ClockSkew = health.SecondsOf(m.briefs[s.Brokers[i].Name].ahead - median)
	}
	if n := m.b.member.Node(); n != nil {
		n.FillStatus(s)
	}
	var up, leaderless, lacks float64
	for i, b := range s.Brokers {
		if s.Brokers[i].DataLost = b.UnreachableFor > 0 && m.isEmptied(b.Name); b.UnreachableFor == 0 {
			up++
		}
	}
	for _, lane := range s.Lanes {
		if lacks += float64(lane.MissingRecords); lane.Leader == "" {
			leaderless++
		}
	}
	s.Metrics["brokers"], s.Metrics["leaderless"] = up, leaderless
	s.Metrics["fetched"] = max(-m.lacks.add(m.b.elapsed(), lacks), 0)
	return s
}

// Status implements admin.Health. The whole reports are fetched only while somebody looks, and once for all who do.
func (m *monitor) Status(ctx context.Context) *health.Status {
	n := m.b.member.Node()
	if n == nil {
		return m.newest()
	}
	m.wholeMu.Lock()
	defer m.wholeMu.Unlock()
	if s := m.newest(); m.wholeOf != s {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*monitorPatience)
		defer cancel()
		reports := []*health.Report{m.report()}
		// The shards of one that does not answer have no health.Shard.Broker.
		_ = inquire(ctx, n, inquiry{Whole: true}, func(_ string, a brief) { reports = append(reports, a.Report) })
		all := health.Merge(reports...)
		m.whole, m.wholeOf = new(*s), s
		m.whole.Streams, m.whole.Subscribers = all.Streams, all.Subscribers
	}
	return m.whole
}

// subscriptions is netio.Server.Subscriptions for the whole cluster. q has a Limit.
func (b *Broker) subscriptions(ctx context.Context, q flx.SubscriptionQuery) ([]flx.SubscriptionInfo, bool, error) {
	page, more, err := b.server.Subscriptions(ctx, q)
	n := b.member.Node()
	if n == nil || err != nil {
		return page, more, err
	}
	if err := inquire(ctx, n, inquiry{Subscriptions: &q}, func(_ string, a subscriptionPage) {
		page, more = append(page, a.Page...), more || a.More
	}); err != nil {
		return nil, false, fmt.Errorf("the list would not be whole: %w", err)
	}
	slices.SortFunc(page, flx.SubscriptionInfo.Compare)
	return page[:min(len(page), q.Limit)], more || len(page) > q.Limit, nil
}
