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
	"felix/broker/inner/catalog"
)

// This file is what `felix top`, `felix doctor` and the console ask.

// Health is how the broker and its cluster are. What its methods return is shared, and not to be changed.
type Health interface {
	// Status returns the newest status; the same one for a health.Interval. It waits for other brokers, 1 s at most.
	Status(context.Context) *health.Status
	History() *health.History
	// RecordUDPProbe takes a client's word on whether its datagrams reach this broker.
	RecordUDPProbe(from string, answers bool)
}

const (
	defaultStatusRows  = 100
	defaultHistorySpan = 15 * time.Minute
)

func (s *Server) registerStatusRoutes() {
	s.handle("GET /v1/status", s.serveEvents(health.Interval, func(r *http.Request, _ string) (any, string, error) {
		status, err := s.selectStatus(r)
		return status, "", err
	}))
	s.handle("GET /v1/history", func(w http.ResponseWriter, r *http.Request) {
		span, err := s.selectHistory(r)
		writeResult(w, span, err)
	})
	s.handle("POST /v1/udp-probes", s.postUDPProbe)
}

// selectStatus returns what the caller may see of the status, by the parameters at, tenant_id, namespace, stream, find, sort,
// offset and limit.
func (s *Server) selectStatus(r *http.Request) (*health.Status, error) {
	q := health.Query{Find: r.FormValue("find"), Sort: r.FormValue("sort"), Limit: defaultStatusRows}
	q.Tenant, q.Namespace, q.Stream = r.FormValue("tenant_id"), r.FormValue("namespace"), r.FormValue("stream")
	var at time.Time
	if err := errors.Join(formTime(r, "at", &at), formNumber(r, "offset", 0, 1<<30, &q.Offset),
		formNumber(r, "limit", 0, catalog.MaxPage, &q.Limit), q.Validate()); err != nil {
		return nil, fmt.Errorf("%w: %w", catalog.ErrInvalid, err)
	}
	status := s.config.Health.Status(r.Context())
	if !at.IsZero() && at.Before(status.Time) {
		past := s.config.Health.History().At(at)
		past.Cluster, past.Self, past.Baseline = status.Cluster, status.Self, status.Baseline
		status = past
	}
	grants := callerOf(r).grants
	if health.CanViewCluster(grants) && !status.Historical { // sees every row, so the page can be cut first, once for all
		return s.statusPages.get(status, q).VisibleTo(grants), nil
	}
	return status.VisibleTo(grants).Select(q), nil
}

// statusPageCache keeps pages of the newest status, so that consoles which show the same share the sorting of 10,000 streams
// (BenchmarkTenPages).
type statusPageCache struct {
	mu     sync.Mutex
	status *health.Status
	pages  map[health.Query]*health.Status // at most maxCachedStatusPages; then it begins anew
}

const maxCachedStatusPages = 16

func (c *statusPageCache) get(status *health.Status, q health.Query) *health.Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.status != status || len(c.pages) == maxCachedStatusPages {
		c.status, c.pages = status, map[health.Query]*health.Status{}
	}
	if c.pages[q] == nil {
		c.pages[q] = status.Select(q)
	}
	return c.pages[q]
}

// selectHistory returns what the caller may see of the history, by the parameters from, to, points and series.
func (s *Server) selectHistory(r *http.Request) (*health.Span, error) {
	to, points := s.config.Now(), int(defaultHistorySpan/health.Step)+1
	err := formTime(r, "to", &to)
	from := to.Add(-defaultHistorySpan)
	err = errors.Join(err, formTime(r, "from", &from), formNumber(r, "points", 1, health.MaxPoints, &points))
	if err != nil {
		return nil, fmt.Errorf("%w: %w", catalog.ErrInvalid, err)
	}
	span, grants := s.config.Health.History().Span(from, to, points), callerOf(r).grants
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
			from = "127.0.0.1" // the socket
		}
		s.config.Health.RecordUDPProbe(from, body.Reachable)
		w.WriteHeader(http.StatusNoContent)
	}
}

// formNumber reads a parameter into n, if it is given.
func formNumber(r *http.Request, name string, low, high int, n *int) error {
	text := r.FormValue(name)
	if given, err := strconv.Atoi(text); err == nil && given >= low && given <= high {
		*n = given
	} else if text != "" {
		return fmt.Errorf("%s is %.40q; give a number from %d to %d", name, text, low, high)
	}
	return nil
}

// formTime reads a parameter into t, if it is given.
func formTime(r *http.Request, name string, t *time.Time) error {
	text := r.FormValue(name)
	if text != "" && (t.UnmarshalText([]byte(text)) != nil || t.Unix() < 0 || t.UTC().Year() > 9999) {
		return fmt.Errorf("%s is %.40q; give a time such as 2026-01-31T12:00:00Z", name, text)
	}
	return nil
}
