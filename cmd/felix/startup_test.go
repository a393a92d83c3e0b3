package main

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/cmd/internal/contexts"
)

func TestCommandsReportARecoveringBroker(t *testing.T) {
	const progress = "recovering its log (40 % after 12s)"
	admin := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body := `{"code":"starting","message":"the broker is ` + progress + `"}`
		if r.URL.Path == "/ready" {
			body = `{"problems":[],"startup":{"phase":"recovering_log","percent":40,"elapsed_seconds":12}}`
		}
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusServiceUnavailable)
		w.Write([]byte(body))
	}))
	defer admin.Close()
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	_, err := contexts.Write(broker.ReadyInfo{
		Starting: true, Listen: "127.0.0.1:0", Admin: admin.Listener.Addr().String(), PID: os.Getpid(),
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, line := range []string{
		"doctor", "stream ls", "pub orders hello", "cluster status --wait 5m --fail-fast", "cluster status --wait 1ms",
	} {
		code, stdout, stderr := runCommand(t.Context(), nil, "", strings.Fields(line)...)
		if code != exitUnavailable || !strings.Contains(stderr, progress) {
			t.Errorf("%s: exit code %d\n%s", line, code, stderr)
		}
		if line == "doctor" && !strings.Contains(stdout, progress) {
			t.Errorf("doctor printed %q", stdout)
		}
	}
}

func TestWaitingCommandsSurviveAFailedPoll(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		args        []string
		first, last any
	}{{
		[]string{"storage", "purge"},
		api.StorageReport{Purge: &api.Purge{}},
		api.StorageReport{Purge: &api.Purge{State: api.PurgeDone}},
	}, {
		[]string{"cluster", "invite", "--auto", filepath.Join(t.TempDir(), "token")},
		api.Invitation{ID: "1", Expires: time.Now().Add(time.Hour)},
		api.Invitation{ID: "1", State: api.InvitationJoined},
	}} {
		for status, isTemporary := range map[int]bool{http.StatusServiceUnavailable: true, http.StatusNotFound: false} {
			var polls atomic.Int32
			admin := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Content-Type", "application/json")
				switch {
				case r.Method == http.MethodPost:
					json.NewEncoder(w).Encode(test.first)
				case polls.Add(1) == 1:
					w.WriteHeader(status)
					w.Write([]byte(`{"code":"injected","message":"injected failure"}`))
				default:
					json.NewEncoder(w).Encode(test.last)
				}
			}))
			code, _, stderr := runCommand(t.Context(), []string{"FELIX_ADMIN=" + admin.URL}, "", test.args...)
			admin.Close()
			if (code == exitOK) != isTemporary || !strings.Contains(stderr, "injected failure") {
				t.Errorf("%v after status %d: exit code %d\n%s", test.args, status, code, stderr)
			}
		}
	}
}
