package main

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"felix/broker"
	"felix/broker/api"
	"felix/client"
	"felix/netio/wire"
)

func TestUpgradeWithoutANewerVersion(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	wantAll(t, f.mustRun("", "cluster", "upgrade", "--finalize"), "no newer version", broker.Version(), "rollback: only")
	wantAll(t, f.mustRun("", "cluster", "upgrade", "-o", "json"), `"phase":"finalized"`)
}

func TestUpgradeCommand(t *testing.T) {
	t.Parallel()
	status := func(phase string, active int, awaited ...string) api.UpgradeStatus {
		return api.UpgradeStatus{Phase: phase, ActiveVersion: active, TargetVersion: 15, WaitingFor: awaited}
	}
	rolling, ready := status(api.UpgradeRolling, 14, "b", "c"), status(api.UpgradeReady, 14)
	stalled, done := status(api.UpgradeFinalizing, 14, "c"), status(api.UpgradeFinalized, 15)
	starting := api.Error{Status: http.StatusServiceUnavailable, Code: api.CodeStarting, Message: "starting"}
	for _, test := range []struct {
		flags     string
		typed     string // empty without a terminal
		responses []any  // the last response is repeated
		code      int
		posts     int32
		want      string
	}{
		{"", "", []any{ready}, exitOK, 0, "version 15 can be finalized"},
		{"--wait 1m", "", []any{ready}, exitUsage, 0, "felix cluster status --wait"},
		{"--finalize --yes", "", []any{rolling}, exitConflict, 0, "unreachable: b, c"},
		{"--finalize --yes", "", []any{status(api.UpgradeUnknown, 15, "b")}, exitConflict, 0, "b cannot be reached"},
		{"--finalize", "", []any{ready}, exitUsage, 0, "pass --yes"},
		{"--finalize", "n\n", []any{ready}, exitFailure, 0, "nothing was changed"},
		{"--finalize", "y\n", []any{ready, done}, exitOK, 1, "cannot be undone"},
		{"--finalize --yes", "", []any{ready, starting, stalled, starting, done}, exitOK, 2, "15 is active"},
		{"--finalize --yes --wait 0", "", []any{ready, stalled}, exitOK, 1, "waits for c"},
		{"--finalize --wait 1ms", "", []any{stalled}, exitFailure, 1, "while waiting for c"},
	} {
		var requests, posts atomic.Int32
		admin := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			var body api.FinalizeRequest
			if json.NewDecoder(r.Body).Decode(&body) == nil && body.Version == 15 {
				posts.Add(1)
			}
			w.Header().Set("Content-Type", "application/json")
			response := test.responses[min(int(requests.Add(1)), len(test.responses))-1]
			if failure, ok := response.(api.Error); ok {
				w.WriteHeader(failure.Status)
			}
			json.NewEncoder(w).Encode(response)
		}))
		var output syncBuffer
		code := run(t.Context(), processEnv{
			args:  strings.Fields("cluster upgrade --admin " + admin.URL + " " + test.flags),
			stdin: strings.NewReader(test.typed), stdout: &output, stderr: &output, interactive: test.typed != "",
		})
		admin.Close()
		if code != test.code || posts.Load() != test.posts || !strings.Contains(output.String(), test.want) {
			t.Errorf("%+v: exit code %d after %d POST requests:\n%s", test, code, posts.Load(), output.String())
		}
	}
}

func TestClusterStatusMentionsAnUnfinalizedUpgrade(t *testing.T) {
	for _, cluster := range []string{"", "prod"} {
		for active, want := range map[int]bool{14: true, 15: false} {
			text := formatClusterStatus(&api.ClusterReport{Cluster: cluster, Version: active, Nodes: []api.NodeReport{{Version: 15}}})
			if strings.Contains(text, hintShowUpgrade) != want {
				t.Errorf("at version %d: %s", active, text)
			}
		}
	}
}

func TestGatedFeatureErrorsPointToTheUpgrade(t *testing.T) {
	const message = "the feature needs a newer cluster version"
	rest := &api.Error{Status: http.StatusConflict, Code: api.CodeUpgradeRequired, Message: message}
	for _, got := range []*userError{
		explainRejection(rest, "cannot create the stream", "stream", "orders").(*userError),
		explainClientError(&client.Error{Op: "publish", Reason: wire.ReasonUpgradeRequired, Message: message}),
	} {
		if got.exitCode != exitConflict || got.hint != hintShowUpgrade || !strings.Contains(got.cause, message) {
			t.Errorf("got %#v", got)
		}
	}
}
