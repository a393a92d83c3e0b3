package main

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"testing"

	"felix/broker"
)

// interceptAdmin sends the admin requests of later commands to handle, which can pass them on to the broker.
func (f *fixture) interceptAdmin(handle func(w http.ResponseWriter, r *http.Request, next http.Handler)) {
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: f.broker.AdminAddr().String()})
	proxy.Transport = &http.Transport{DisableKeepAlives: true}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { handle(w, r, proxy) }))
	f.t.Cleanup(server.Close)
	i := slices.Index(f.environ, "FELIX_ADMIN="+f.broker.AdminAddr().String())
	f.environ[i] = "FELIX_ADMIN=" + server.Listener.Addr().String()
}

// addUnknownValues changes decoded JSON as a newer broker might. It adds fields, enum values and a problem.
func addUnknownValues(value any) {
	switch value := value.(type) {
	case []any:
		for _, element := range value {
			addUnknownValues(element)
		}
	case map[string]any:
		enums := []string{"state", "health", "phase", "kind", "routing", "on_slow", "compression", "code", "severity"}
		for key, field := range value {
			addUnknownValues(field)
			if _, isText := field.(string); isText && slices.Contains(enums, key) {
				value[key] = "later"
			}
		}
		if _, isList := value["problems"].([]any); isList {
			value["problems"] = []any{map[string]any{"code": "later-code", "severity": "later", "text": "A later text."}}
		}
		value["later_field"] = nil // null also suits objects that are maps
	}
}

func TestCommandsTolerateNewerBroker(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "orders")
	f.interceptAdmin(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		r.Header.Del("Accept-Encoding")
		response := httptest.NewRecorder()
		next.ServeHTTP(response, r)
		w.WriteHeader(response.Code)
		decoder := json.NewDecoder(bytes.NewReader(response.Body.Bytes()))
		decoder.UseNumber()
		var body any
		if decoder.Decode(&body) != nil {
			w.Write(response.Body.Bytes())
			return
		}
		addUnknownValues(body)
		json.NewEncoder(w).Encode(body)
	})
	for command, want := range map[string]string{
		"stream ls":          "orders",
		"stream show orders": "later",
		"tenant ls":          "default",
		"tenant quota":       "LIMIT",
		"top":                "A later text.",
		"doctor":             "A later text.",
	} {
		_, stdout, stderr := runCommand(t.Context(), f.environ, "", strings.Fields(command)...)
		if !strings.Contains(stdout, want) {
			t.Errorf("felix %s lacks %q:\n%s%s", command, want, stdout, stderr)
		}
	}
	if code, _, stderr := runCommand(t.Context(), f.environ, "", "tenant", "quota", "missing"); code != exitNotFound {
		t.Errorf("unknown error code with status 404: exit code %d\n%s", code, stderr)
	}
}

func TestQuotaChangeKeepsLimitsOfNewerBroker(t *testing.T) {
	f := newFixture(t, broker.Config{})
	sent := make(chan []byte, 1)
	f.interceptAdmin(func(w http.ResponseWriter, r *http.Request, _ http.Handler) {
		if r.Method == http.MethodPut {
			body, _ := io.ReadAll(r.Body)
			sent <- body
		}
		io.WriteString(w, `{"set":{"later":9007199254740993,"shards":7,"streams":1}}`)
	})
	f.mustRun("", "tenant", "quota", "--streams", "5")
	close(sent)
	if got, want := string(<-sent), `{"later":9007199254740993,"shards":7,"streams":5}`; got != want {
		t.Errorf("sent %s, want %s", got, want)
	}
}

func TestCommandsReportOlderBroker(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.interceptAdmin(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.ContentLength > 0 {
			const body = `{"later":1}`
			r.Body = io.NopCloser(strings.NewReader(body))
			r.ContentLength = int64(len(body))
		} else if strings.HasPrefix(r.URL.Path, "/v1/") {
			r.URL.Path = "/v1/later"
		}
		next.ServeHTTP(w, r)
	})
	for _, command := range []string{"tenant ls", "tenant create shop", "stream create orders", "stream show orders"} {
		code, _, stderr := runCommand(t.Context(), f.environ, "", strings.Fields(command)...)
		if code != exitFailure || !strings.Contains(stderr, "the broker is too old") {
			t.Errorf("felix %s: exit code %d\n%s", command, code, stderr)
		}
	}
}
