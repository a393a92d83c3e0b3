package main

import (
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"
	"time"

	"felix/broker"
)

// The local clock is two hours ahead of the broker's.
func TestAgesCountFromTheBrokersTime(t *testing.T) {
	brokerNow := func() time.Time { return time.Now().Add(-2 * time.Hour) }
	f := newFixture(t, broker.Config{Now: brokerNow})
	f.mustRun("", "pub", "orders", "a", "b", "c")
	hasLag := regexp.MustCompile(`"lag": ?3\b`)
	f.interceptAdmin(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		response := httptest.NewRecorder()
		next.ServeHTTP(response, r)
		w.Header().Set("Content-Type", response.Header().Get("Content-Type"))
		w.Header().Set("Date", brokerNow().UTC().Format(http.TimeFormat))
		w.WriteHeader(response.Code)
		w.Write(response.Body.Bytes())
	})
	group := f.mustRun("", "group", "create", "orders", "recent", "--from", "-1h", "-o", "json")
	if !hasLag.MatchString(group) {
		t.Errorf("the group has skipped records: %s", group)
	}
	if got := f.mustRun("", "stream", "trim", "orders", "--before", "1h"); !strings.Contains(got, "records left: 3 (") {
		t.Errorf("trim: %s", got)
	}
}
