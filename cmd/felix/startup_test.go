package main

import (
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"felix/broker"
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
	_, err := broker.WriteContext(broker.ReadyInfo{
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
