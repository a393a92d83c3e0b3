package main

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"felix/broker/api"
)

func TestWaitsOutlastARestartOfTheBroker(t *testing.T) {
	t.Parallel()
	move := api.ShardMove{Stream: "jobs"}
	finishedMove := api.ShardMove{Stream: "jobs", State: api.MoveDone}
	for line, responses := range map[string]struct{ started, finished any }{
		"cluster status --wait 1m": {nil, api.ClusterReport{Stable: true}},
		"cluster rotate-ca":        {api.CAStatus{}, api.CAStatus{Phase: api.CAPhaseDone}},
		"shard move jobs 0 --lane 1": {
			api.MoveResult{Move: &move}, api.List[api.ShardMove]{Items: []api.ShardMove{finishedMove}},
		},
	} {
		var polls atomic.Int32
		admin := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Type", "application/json")
			if r.Method == http.MethodPost {
				json.NewEncoder(w).Encode(responses.started)
				return
			}
			switch polls.Add(1) {
			case 1:
				w.WriteHeader(http.StatusServiceUnavailable)
				json.NewEncoder(w).Encode(api.Error{Code: api.CodeStarting, Message: "the broker is starting"})
			case 2:
				panic(http.ErrAbortHandler) // closes the connection
			default:
				json.NewEncoder(w).Encode(responses.finished)
			}
		}))
		user{t: t}.run(exitOK, "%s --admin %s", line, admin.URL)
		admin.Close()
	}
}

func TestStatusExplainsItsWaitOnlyOnATerminal(t *testing.T) {
	t.Parallel()
	var polls atomic.Int32
	admin := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(api.ClusterReport{Stable: polls.Add(1)%2 == 0})
	}))
	defer admin.Close()
	for _, isTerminal := range []bool{false, true} {
		var output strings.Builder
		args := []string{"cluster", "status", "--wait", "1m", "--admin", admin.URL}
		code := run(t.Context(), processEnv{args: args, stdout: &output, stderr: &output, interactive: isTerminal})
		if code != exitOK || strings.Contains(output.String(), "waiting up to 1m") != isTerminal {
			t.Errorf("terminal %t: exit code %d with the output:\n%s", isTerminal, code, &output)
		}
	}
}
