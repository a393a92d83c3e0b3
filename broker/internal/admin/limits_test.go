package admin

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
)

// The request announces far more than it sends, so a server that reads the body does not respond.
func TestMultipartBodiesAreRejectedUnread(t *testing.T) {
	f := newFixture(t)
	f.allowAll.Store(false)
	temporary := t.TempDir()
	t.Setenv("TMPDIR", temporary)
	for _, path := range []string{"/console/session", "/ready", "/v1/status"} {
		c, err := net.Dial("tcp", f.server.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		c.SetDeadline(time.Now().Add(testTimeout))
		fmt.Fprintf(c, "GET %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n"+
			"Content-Type: Multipart/Form-Data; boundary=b\r\n\r\n--b\r\nEndless: a", path, 1<<30)
		response, err := http.ReadResponse(bufio.NewReader(c), nil)
		if err != nil || response.StatusCode != http.StatusBadRequest {
			t.Fatalf("%s: %+v, %v; want status 400", path, response, err)
		}
	}
	if left, _ := os.ReadDir(temporary); len(left) > 0 {
		t.Errorf("temporary files are left: %v", left)
	}
}

func TestParametersAreNotReadFromTheBody(t *testing.T) {
	var got string
	handler := limitBody(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		got = r.FormValue("a") + r.FormValue("b")
	}))
	r, err := http.NewRequest("POST", "/?a=query", strings.NewReader("b=body"))
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	handler.ServeHTTP(nil, r)
	if got != "query" {
		t.Errorf("the parameters are %q, want only those of the query", got)
	}
}

// claim delivers up to n records of a shard to group g.
func (f *fixture) claim(sh *shard.Shard, n int) *queue.Poll {
	f.t.Helper()
	poll := &queue.Poll{Group: "g", MaxRecords: n}
	err := queuetest.Do(f.t.Context(), sh, poll)
	if err != nil || poll.Outcome != model.Succeeded {
		f.t.Fatal(poll.Outcome, err)
	}
	f.t.Cleanup(poll.Release)
	return poll
}

func TestDeadLettersOfOversizedRecordsAreListedAndRedriven(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true}`)
	const letters = 513 // more than the service clears in one batch
	sh := f.publish("s", make([]string, letters)...)
	poll := f.claim(sh, letters)
	records, err := poll.RecordsOffCore(nil, logread.MaxPageBytes, 0)
	if err != nil || len(records) != letters {
		t.Fatal(len(records), err)
	}
	for i := range records {
		poll.RejectOversizedOffCore(&records[i])
	}
	const path = streams + "/s/groups/g/dead-letters"
	if status, text := f.do("GET", path, ""); status != 200 || !strings.Contains(text, `"too_large"`) {
		t.Errorf("%d %.200s, want the reason too_large", status, text)
	}
	f.want("POST", path+"/redrive", `{"all":true}`, 200, fmt.Sprintf(`{"changed":%d}`, letters))
}

func TestUnreadableDeadLetterIsListedWithItsError(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true}`)
	sh := f.publish("s", "trimmed")
	if err := sh.TrimOffCore(t.Context(), 1, shard.AnyTime); err != nil {
		t.Fatal(err)
	}
	handler := &groupHandler{service: f.server.config.Service, stream: sh.Stream()}
	letters := make([]storedDeadLetter, 1)
	handler.readDeadLetters(t.Context(), letters)
	response := httptest.NewRecorder()
	writeDeadLetters(response, letters, "")
	if !strings.Contains(response.Body.String(), `"read_error":"`) {
		t.Errorf("the list has no error: %s", response.Body)
	}
}

func TestLocalDenylistLimitsSubjectLength(t *testing.T) {
	f := newFixture(t)
	f.createNamespace()
	body := fmt.Sprintf(`{"tenant_id":"t1","denied":true,"subject":%q}`, strings.Repeat("s", 1025))
	f.wantError("POST", "/v1/cluster/local-denylist", body, 400, "invalid_request", "1025 bytes")
}
