package monitor

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"syscall"
	"time"

	"felix/broker/health"
	"felix/broker/internal/cluster"
	"felix/broker/internal/flx"
	"felix/broker/internal/service"
	"felix/broker/internal/shard/route"
	"felix/netio/sockets"
	"felix/replicate/placement"
)

// This file exchanges reports between brokers, so that any broker can describe its whole cluster.

// peerReportTTL is how long a peer's last report is used while no newer report arrives.
const peerReportTTL = 3 * health.EvaluationInterval

// The methods with which monitors query each other.
var (
	summaryMethod = route.Method[struct{}, peerReport]{Name: "summary"}
	// fullReportMethod requests all streams and subscribers instead of a summary.
	fullReportMethod    = route.Method[struct{}, fullReport]{Name: "full"}
	subscriptionsMethod = route.Method[service.SubscriptionQuery, subscriptionPage]{Name: "subscriptions"}
	membersMethod       = route.Method[health.StreamName, []health.GroupMembers]{Name: "members_of"}
	kafkaGroupsMethod   = route.Method[kafkaGroupQuery, kafkaGroupList]{Name: "kafka_groups"}
	trendMethod         = route.Method[health.TrendQuery, []health.TrendPoint]{Name: "trend"}
)

// A peerReport is a broker's response to a query for its measurements.
type peerReport struct {
	Report     *health.Report `json:"report"`
	SystemTime time.Time      `json:"system_time"` // the responder's wall clock
	// NodesWithDataLoss names the members that the responder knows to have lost their data directory.
	NodesWithDataLoss []string `json:"data_lost,omitempty"`

	receivedAt time.Duration
	// clockOffset is a conservative estimate of the responder's clock minus the local clock.
	clockOffset time.Duration
}

// A sparseReport has the JSON form of a peerReport, but with null for each shard about which the broker knows nothing.
// Otherwise the reports of a cluster would grow with the number of shards times the number of brokers.
type sparseReport struct {
	peerReport
	Report struct {
		*health.Report
		Streams []sparseStream `json:"streams"`
	} `json:"report"`
}

type sparseStream struct {
	*health.Stream
	Shards []*health.Shard `json:"shards"`
}

func newSparseReport(r peerReport) sparseReport {
	sparse := sparseReport{peerReport: r}
	sparse.Report.Report = r.Report
	for i := range r.Report.Streams {
		stream := &r.Report.Streams[i]
		shards := make([]*health.Shard, len(stream.Shards))
		for j := range shards {
			if s := &stream.Shards[j]; s.Broker != "" || s.Traffic != (health.Traffic{}) {
				shards[j] = s
			}
		}
		sparse.Report.Streams = append(sparse.Report.Streams, sparseStream{stream, shards})
	}
	return sparse
}

// A fullReport is a peerReport that is encoded as a sparseReport.
type fullReport peerReport

func (r fullReport) MarshalJSON() ([]byte, error) {
	return json.Marshal(newSparseReport(peerReport(r)))
}

// A subscriptionPage is a broker's response to a query for its subscriptions.
type subscriptionPage struct {
	Subscriptions []service.SubscriptionInfo `json:"subscriptions"`
	HasMore       bool                       `json:"more"`
}

// Handlers returns the handlers for the queries of other brokers' monitors.
func (m *Monitor) Handlers() []route.Handler {
	return []route.Handler{
		summaryMethod.Handler(func(ctx context.Context, _ struct{}) (peerReport, error) {
			return m.serveReport(ctx, false)
		}),
		fullReportMethod.Handler(func(ctx context.Context, _ struct{}) (fullReport, error) {
			r, err := m.serveReport(ctx, true)
			return fullReport(r), err
		}),
		subscriptionsMethod.Handler(func(ctx context.Context, q service.SubscriptionQuery) (subscriptionPage, error) {
			page, more, err := m.config.FLX.Subscriptions(ctx, q)
			return subscriptionPage{page, more}, err
		}),
		membersMethod.Handler(func(_ context.Context, stream health.StreamName) ([]health.GroupMembers, error) {
			return m.localMembersOf(stream), nil
		}),
		trendMethod.Handler(func(_ context.Context, q health.TrendQuery) ([]health.TrendPoint, error) {
			return m.trends.Query(q), nil
		}),
		kafkaGroupsMethod.Handler(func(_ context.Context, q kafkaGroupQuery) (kafkaGroupList, error) {
			return selectLocalKafkaGroups(m.config, &q), nil
		}),
	}
}

func (m *Monitor) serveReport(_ context.Context, isFull bool) (peerReport, error) {
	response := peerReport{Report: m.LocalReport(), SystemTime: m.config.SystemNow()}
	if response.Report == nil {
		return peerReport{}, errors.New("broker is still starting")
	}
	if isFull {
		response.Report = response.Report.WithoutRemoteStreams()
	} else {
		response.Report = response.Report.Summary()
	}
	for name := range m.nodesWithDataLoss.Range {
		response.NodesWithDataLoss = append(response.NodesWithDataLoss, name.(string))
	}
	return response, nil
}

// queryPeers calls a method on all reachable peers in parallel, and calls handle with each response.
// It returns the errors of the peers that did not respond.
func queryPeers[Q, R any](
	ctx context.Context, n *cluster.LocalNode, method route.Method[Q, R], q Q,
	handle func(nodeName string, response R),
) (err error) {
	for r := range n.CallAll(ctx, n.Peers(), method, q) {
		err = errors.Join(err, r.Err)
		if r.Err == nil {
			handle(r.NodeName, r.Result)
		}
	}
	return err
}

// Trend implements admin.Health. It aligns the points of the brokers by their age, so their clocks do not matter.
func (m *Monitor) Trend(ctx context.Context, q health.TrendQuery) ([]health.TrendPoint, error) {
	points := m.trends.Query(q)
	ctx, cancel := context.WithTimeout(ctx, peerQueryTimeout)
	defer cancel()
	err := queryPeers(ctx, m.config.Node, trendMethod, q, func(_ string, remote []health.TrendPoint) {
		points = points[:min(len(points), len(remote))] // A restarted broker has lost its part of the older points.
		for i := range points {
			points[i].Add(remote[i])
		}
	})
	return points, err
}

// pollPeers fetches the peers' report summaries, and checks whether unreachable members have
// restarted without their data.
func (m *Monitor) pollPeers() {
	n := m.config.Node
	ctx, cancel := context.WithTimeout(context.Background(), peerQueryTimeout)
	defer cancel()
	sentAt := m.config.SystemNow()
	// The error is ignored, because the health rules report peers that do not respond.
	_ = queryPeers(ctx, n, summaryMethod, struct{}{}, func(nodeName string, r peerReport) {
		r.receivedAt = m.config.Elapsed()
		// The peer read its clock between sentAt and now. Only the distance from that interval
		// counts, so network latency never looks like clock skew.
		r.clockOffset = max(r.SystemTime.Sub(m.config.SystemNow()), 0) + min(r.SystemTime.Sub(sentAt), 0)
		m.peerReports[nodeName] = r
	})
	maps.DeleteFunc(m.peerReports, func(_ string, r peerReport) bool {
		return m.config.Elapsed()-r.receivedAt > peerReportTTL
	})
	view := n.View()
	for _, node := range view.NodesInState(placement.Active, placement.Draining) {
		unreachableFor := view.UnreachableFor[node.ID]
		if unreachableFor == 0 {
			m.nodesWithDataLoss.Delete(node.Name)
		} else if unreachableFor > health.EvaluationInterval && !m.hasLostData(node.Name) &&
			restartedAsStandalone(ctx, m.config.Network, node, n.ClientAddr(node.ID)) {
			m.MarkDataLost(node.Name)
		}
	}
}

// restartedAsStandalone reports whether a member has restarted as a standalone broker: its client port
// accepts connections but its peer port is closed. A cluster member always opens its peer port
// first, so such a broker must have lost its data directory.
func restartedAsStandalone(ctx context.Context, network sockets.Network, node placement.Node, clientAddr string) bool {
	// No data is sent, so the certificate need not be verified.
	config := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{flx.ALPN}}
	conn, err := network.DialContext(ctx, "tcp", clientAddr)
	if err != nil {
		return false
	}
	client := tls.Client(conn, config)
	err = client.HandshakeContext(ctx)
	client.Close()
	if err != nil {
		return false
	}
	conn, err = network.DialContext(ctx, "tcp", node.Addr)
	if err == nil {
		conn.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED)
}

// MarkDataLost records that the named member has restarted with an empty data directory. The mark
// is cleared when the member is reachable again.
func (m *Monitor) MarkDataLost(nodeName string) { m.nodesWithDataLoss.Store(nodeName, true) }

// hasLostData reports whether this broker or a peer has marked the member with MarkDataLost.
func (m *Monitor) hasLostData(nodeName string) bool {
	_, lost := m.nodesWithDataLoss.Load(nodeName)
	for _, r := range m.peerReports {
		lost = lost || slices.Contains(r.NodesWithDataLoss, nodeName)
	}
	return lost
}

// mergeReports builds the cluster's status from the local report, the peers' summaries and the
// cluster node's state. The caller then evaluates the health rules to fill in the problems.
func (m *Monitor) mergeReports(local *health.Report) *health.Status {
	reports := []*health.Report{local}
	clockOffsets := []time.Duration{0}
	for _, r := range m.peerReports {
		reports = append(reports, r.Report)
		clockOffsets = append(clockOffsets, r.clockOffset)
	}
	s := health.Merge(reports...)
	medianOffset := health.Median(clockOffsets)
	for i := range s.Brokers {
		s.Brokers[i].ClockSkew = health.SecondsOf(m.peerReports[s.Brokers[i].Name].clockOffset - medianOffset)
	}
	m.config.Node.FillHealthStatus(s)
	s.Upgrade = m.sampleUpgrade()
	var reachable, leaderless, missingRecords float64
	for i, b := range s.Brokers {
		s.Brokers[i].DataLost = b.UnreachableFor > 0 && m.hasLostData(b.Name)
		if b.UnreachableFor == 0 {
			reachable++
		}
	}
	for _, lane := range s.Lanes {
		missingRecords += float64(lane.MissingRecords)
		if lane.Leader == "" {
			leaderless++
		}
	}
	s.Metrics["brokers"] = reachable
	s.Metrics["leaderless"] = leaderless
	s.Metrics["fetched"] = max(-m.replicaLagTrend.add(m.config.Elapsed(), missingRecords), 0)
	return s
}

// Status returns the cluster's status with all streams and subscribers. It fetches the peers' full
// reports on demand, at most once per evaluation, which can take up to peerQueryTimeout. The caller
// must not modify the result. It implements admin.Health.
func (m *Monitor) Status(ctx context.Context) *health.Status {
	n := m.config.Node
	if len(n.Layout().Nodes) == 1 {
		return m.LatestStatus() // It has no summaries of peers.
	}
	m.fullStatusMu.Lock()
	defer m.fullStatusMu.Unlock()
	if latest := m.LatestStatus(); m.statusAtLastFullFetch != latest {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), peerQueryTimeout)
		defer cancel()
		reports := []*health.Report{m.LocalReport()}
		// If a peer does not respond, health.Shard.Broker stays empty for the shards that it leads.
		_ = queryPeers(ctx, n, fullReportMethod, struct{}{}, func(_ string, r fullReport) {
			reports = append(reports, r.Report)
		})
		merged := health.Merge(reports...)
		m.statusAtLastFullFetch = latest
		m.cachedFullStatus = new(*latest)
		m.cachedFullStatus.Streams = merged.Streams
		m.cachedFullStatus.Subscribers = merged.Subscribers
	}
	return m.cachedFullStatus
}

// Subscriptions returns a page of the subscriptions on all reachable brokers of the cluster, and
// whether more follow. query.Limit must be positive.
func (m *Monitor) Subscriptions(
	ctx context.Context, query service.SubscriptionQuery,
) (page []service.SubscriptionInfo, more bool, err error) {
	page, more, err = m.config.FLX.Subscriptions(ctx, query)
	if err != nil {
		return page, more, err
	}
	err = queryPeers(ctx, m.config.Node, subscriptionsMethod, query, func(_ string, p subscriptionPage) {
		page = append(page, p.Subscriptions...)
		more = more || p.HasMore
	})
	if err != nil {
		return nil, false, fmt.Errorf("list the subscriptions of other brokers: %w", err)
	}
	slices.SortFunc(page, service.SubscriptionInfo.Compare)
	return page[:min(len(page), query.Limit)], more || len(page) > query.Limit, nil
}
