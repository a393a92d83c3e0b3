package admin

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/rest"
)

// This file contains the status and history routes that `felix top`, `felix doctor` and the console
// use.

// Health provides the health data of the broker and its cluster. The returned values are shared and
// must not be modified.
type Health interface {
	// Status returns the latest status, which is cached for health.EvaluationInterval. It waits at most 1 s
	// for other brokers.
	Status(context.Context) *health.Status
	// GroupMembers counts the current members of a stream's consumer groups. It waits at most 1 s for other
	// brokers.
	GroupMembers(context.Context, health.StreamName) map[health.GroupName]int
	// KafkaGroups returns the selected Kafka groups of a stream, sorted by name. It waits at most 1 s for their
	// coordinators.
	KafkaGroups(context.Context, *shard.Stream, queue.Selection) ([]health.KafkaGroup, error)
	// History returns the recorded metrics and problems.
	History() *health.History
	// Trend returns health.Trends.Query for all reachable brokers together. It waits at most 1 s for them.
	Trend(context.Context, health.TrendQuery) ([]health.TrendPoint, error)
	// RecordUDPProbe records a client's report on whether it can reach this broker over UDP.
	RecordUDPProbe(from string, reachable bool)
}

// Defaults for the query parameters of /v1/status and /v1/history.
const (
	defaultStatusRows  = 100
	defaultHistorySpan = 15 * time.Minute
)

// maxTrendStreams limits the streams of a trend, so that their names fit into the URL.
const maxTrendStreams = 50

// getTrend serves the console's charts of the streams in the query, or of a group on them.
func (s *Server) getTrend(r *web.Request, _ rest.None) (rest.Object, error) {
	q := health.TrendQuery{Group: r.FormValue("group")}
	for _, stream := range r.Form["stream"] {
		name := health.StreamName{Tenant: r.FormValue("tenant_id"), Namespace: r.FormValue("namespace"), Stream: stream}
		q.Streams = append(q.Streams, name)
	}
	if len(q.Streams) > maxTrendStreams {
		return nil, web.Invalidf("the request names %d streams; give at most %d", len(q.Streams), maxTrendStreams)
	}
	points, err := s.config.Health.Trend(r.Context(), q.VisibleTo(r.Caller.Grants))
	return rest.Object{"step_seconds": health.HistoryStep.Seconds(), "points": points}, err
}

// queryStatus returns the part of the cluster status that the caller may see. The result is
// filtered by the query parameters "at", "tenant_id", "namespace", "stream", "find", "sort",
// "groups", "offset" and "limit". Its events have no ID.
func (s *Server) queryStatus(r *web.Request, _ string) (*health.Status, string, error) {
	q := health.Query{NameSubstring: r.FormValue("find"), SortBy: r.FormValue("sort"), Limit: defaultStatusRows}
	q.Tenant, q.Namespace, q.Stream = r.FormValue("tenant_id"), r.FormValue("namespace"), r.FormValue("stream")
	q.OnlyGroups = r.FormValue("groups") == "true"
	var at time.Time
	err := errors.Join(
		r.ParseTime("at", &at),
		r.ParseInt("offset", 0, 1<<30, &q.Offset),
		r.ParseInt("limit", 0, catalog.MaxPageSize, &q.Limit),
		q.Validate(),
	)
	if err != nil {
		return nil, "", fmt.Errorf("%w: %w", catalog.ErrInvalid, err)
	}
	status := s.config.Health.Status(r.Context())
	if !at.IsZero() && at.Before(status.Time) {
		past := s.config.Health.History().StatusAt(at)
		past.Cluster, past.ReportingBroker, past.BaselineMetrics = status.Cluster, status.ReportingBroker, status.BaselineMetrics
		status = past
	}
	grants := r.Caller.Grants
	if health.CanViewCluster(grants) && !status.Historical {
		// The caller sees every row, so the page can be selected first and shared with other such callers.
		return s.statusPages.get(status, q).VisibleTo(grants), "", nil
	}
	return status.VisibleTo(grants).SelectPage(q), "", nil
}

// A statusPageCache caches pages of the latest status, so that consoles with the same query share
// the cost of sorting up to 10,000 streams (see BenchmarkTenPages).
type statusPageCache struct {
	mu     sync.Mutex
	status *health.Status
	pages  map[health.Query]*health.Status // cleared when it reaches maxCachedStatusPages
}

const maxCachedStatusPages = 16

func (c *statusPageCache) get(status *health.Status, q health.Query) *health.Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.status != status || len(c.pages) == maxCachedStatusPages {
		c.status, c.pages = status, map[health.Query]*health.Status{}
	}
	if c.pages[q] == nil {
		c.pages[q] = status.SelectPage(q)
	}
	return c.pages[q]
}

// queryHistory returns the part of the health history that the caller may see. The result is
// filtered by the query parameters "from", "to", "points" and "series".
func (s *Server) queryHistory(r *web.Request, _ rest.None) (*health.HistoryRange, error) {
	to := s.config.localNow()
	points := int(defaultHistorySpan/health.HistoryStep) + 1
	err := r.ParseTime("to", &to)
	from := to.Add(-defaultHistorySpan)
	err = errors.Join(err, r.ParseTime("from", &from), r.ParseInt("points", 1, health.MaxPointsPerSeries, &points))
	if err != nil {
		return nil, err
	}
	span, grants := s.config.Health.History().QueryRange(from, to, points), r.Caller.Grants
	names := strings.Fields(strings.ReplaceAll(r.FormValue("series"), ",", " "))
	span.Series = slices.DeleteFunc(span.Series, func(line health.SeriesValues) bool {
		return !health.CanViewCluster(grants) || len(names) > 0 && !slices.Contains(names, line.Name)
	})
	span.Problems = health.VisibleProblems(grants, span.Problems)
	return span, nil
}

func (s *Server) postUDPProbe(r *web.Request, body api.UDPProbe) (rest.None, error) {
	from, _, err := net.SplitHostPort(r.RemoteAddr)
	if err != nil {
		from = "127.0.0.1" // the request came through the Unix socket
	}
	s.config.Health.RecordUDPProbe(from, body.Reachable)
	return nil, nil
}
