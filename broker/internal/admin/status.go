package admin

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/catalog"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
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

func (s *Server) registerStatusRoutes() {
	s.registerRoute("GET /v1/status", s.serveEvents(health.EvaluationInterval,
		func(r *http.Request, _ string) (any, string, error) {
			status, err := s.queryStatus(r)
			return status, "", err
		}))
	s.registerRoute("GET /v1/history", func(w http.ResponseWriter, r *http.Request) {
		span, err := s.queryHistory(r)
		writeResult(w, span, err)
	})
	s.registerRoute("POST /v1/udp-probes", s.postUDPProbe)
	s.registerRoute("GET /console/trend", s.getTrend)
}

// maxTrendStreams limits the streams of a trend, so that their names fit into the URL.
const maxTrendStreams = 50

// getTrend serves the console's charts of the streams in the query, or of a group on them.
func (s *Server) getTrend(w http.ResponseWriter, r *http.Request) {
	q := health.TrendQuery{Group: r.FormValue("group")}
	for _, stream := range r.Form["stream"] {
		name := health.StreamName{Tenant: r.FormValue("tenant_id"), Namespace: r.FormValue("namespace"), Stream: stream}
		q.Streams = append(q.Streams, name)
	}
	if len(q.Streams) > maxTrendStreams {
		writeInvalid(w, "the request names %d streams; give at most %d", len(q.Streams), maxTrendStreams)
		return
	}
	points, err := s.config.Health.Trend(r.Context(), q.VisibleTo(callerOf(r).grants))
	writeResult(w, jsonObject{"step_seconds": health.HistoryStep.Seconds(), "points": points}, err)
}

// queryStatus returns the part of the cluster status that the caller may see. The result is
// filtered by the query parameters "at", "tenant_id", "namespace", "stream", "find", "sort",
// "groups", "offset" and "limit".
func (s *Server) queryStatus(r *http.Request) (*health.Status, error) {
	q := health.Query{NameSubstring: r.FormValue("find"), SortBy: r.FormValue("sort"), Limit: defaultStatusRows}
	q.Tenant, q.Namespace, q.Stream = r.FormValue("tenant_id"), r.FormValue("namespace"), r.FormValue("stream")
	q.OnlyGroups = r.FormValue("groups") == "true"
	var at time.Time
	err := errors.Join(
		parseTimeParam(r, "at", &at),
		parseIntParam(r, "offset", 0, 1<<30, &q.Offset),
		parseIntParam(r, "limit", 0, catalog.MaxPageSize, &q.Limit),
		q.Validate(),
	)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", catalog.ErrInvalid, err)
	}
	status := s.config.Health.Status(r.Context())
	if !at.IsZero() && at.Before(status.Time) {
		past := s.config.Health.History().StatusAt(at)
		past.Cluster, past.ReportingBroker, past.BaselineMetrics = status.Cluster, status.ReportingBroker, status.BaselineMetrics
		status = past
	}
	grants := callerOf(r).grants
	if health.CanViewCluster(grants) && !status.Historical {
		// The caller sees every row, so the page can be selected first and shared with other such callers.
		return s.statusPages.get(status, q).VisibleTo(grants), nil
	}
	return status.VisibleTo(grants).SelectPage(q), nil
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
func (s *Server) queryHistory(r *http.Request) (*health.HistoryRange, error) {
	to := s.config.localNow()
	points := int(defaultHistorySpan/health.HistoryStep) + 1
	err := parseTimeParam(r, "to", &to)
	from := to.Add(-defaultHistorySpan)
	err = errors.Join(err, parseTimeParam(r, "from", &from), parseIntParam(r, "points", 1, health.MaxPointsPerSeries, &points))
	if err != nil {
		return nil, fmt.Errorf("%w: %w", catalog.ErrInvalid, err)
	}
	span, grants := s.config.Health.History().QueryRange(from, to, points), callerOf(r).grants
	names := strings.Fields(strings.ReplaceAll(r.FormValue("series"), ",", " "))
	span.Series = slices.DeleteFunc(span.Series, func(line health.SeriesValues) bool {
		return !health.CanViewCluster(grants) || len(names) > 0 && !slices.Contains(names, line.Name)
	})
	span.Problems = health.VisibleProblems(grants, span.Problems)
	return span, nil
}

func (s *Server) postUDPProbe(w http.ResponseWriter, r *http.Request) {
	var body api.UDPProbe
	if readBody(w, r, &body) {
		from, _, err := net.SplitHostPort(r.RemoteAddr)
		if err != nil {
			from = "127.0.0.1" // the request came through the Unix socket
		}
		s.config.Health.RecordUDPProbe(from, body.Reachable)
		w.WriteHeader(http.StatusNoContent)
	}
}

// parseIntParam parses an integer query parameter in the range [low, high] into n. It leaves n
// unchanged if the parameter is absent.
func parseIntParam(r *http.Request, name string, low, high int, n *int) error {
	text := r.FormValue(name)
	if given, err := strconv.Atoi(text); err == nil && given >= low && given <= high {
		*n = given
	} else if text != "" {
		return fmt.Errorf("%s is %.40q; give a number from %d to %d", name, text, low, high)
	}
	return nil
}

// parseTimeParam parses an RFC 3339 query parameter into t. It leaves t unchanged if the parameter is
// absent.
func parseTimeParam(r *http.Request, name string, t *time.Time) error {
	text := r.FormValue(name)
	if text != "" && (t.UnmarshalText([]byte(text)) != nil || t.Unix() < 0 || t.UTC().Year() > 9999) {
		return fmt.Errorf("%s is %.40q; give a time such as 2026-01-31T12:00:00Z", name, text)
	}
	return nil
}
