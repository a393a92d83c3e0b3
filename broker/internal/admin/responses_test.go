package admin

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/rbac"
	"felix/wal/record"
)

func TestRunningResponseEndsWhenItsKeyIsRemoved(t *testing.T) {
	f := newFixture(t)
	key := f.key("ops", rbac.Rule{Object: "cluster:*", Action: "node.manage"})
	f.allowAll.Store(false)
	request, _ := http.NewRequest("GET", "http://"+f.server.Addr().String()+"/debug/pprof/trace?seconds=60", nil)
	request.Header.Set("Authorization", "Bearer "+key)
	response, err := f.client.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	remove := rbac.Change{Key: &rbac.APIKey{Name: "ops"}, Remove: true}
	if _, err := f.catalog.Access.Change(t.Context(), rootIdentity, "default", remove); err != nil {
		t.Fatal(err)
	}
	if _, err := io.Copy(io.Discard, response.Body); response.StatusCode != 200 || err != io.ErrUnexpectedEOF {
		t.Errorf("the trace has status %d and ended with %v", response.StatusCode, err)
	}
}

// A closeRecorder is a connection that only records whether it was closed.
type closeRecorder struct {
	net.Conn
	closed bool
}

func (c *closeRecorder) Close() error {
	c.closed = true
	return nil
}

func TestTenantWithTheMostConnectionsIsEvicted(t *testing.T) {
	table := connTable{byConn: map[net.Conn]*connInfo{}}
	for i := range maxConnections {
		c := &connInfo{conn: new(closeRecorder), acceptOrder: uint64(i), state: http.StateActive, owner: fmt.Sprint("greedy", i%2)}
		if i < 3 { // the oldest connections, which are also idle
			c.owner = []string{web.AnonymousOwner, web.OperatorOwner, "quiet"}[i]
			c.state = http.StateIdle
		}
		table.byConn[c.conn] = c
	}
	if victim := table.chooseVictim(); victim.acceptOrder != 3 {
		t.Errorf("the victim is %+v", victim)
	}
}

// A monitoring system has several authenticated connections, and opens another during a flood from many hosts.
func TestAuthenticatedConnectionsDoNotCountAgainstTheirHost(t *testing.T) {
	table := connTable{byConn: map[net.Conn]*connInfo{}}
	for i := range maxConnections {
		c := &connInfo{conn: new(closeRecorder), acceptOrder: uint64(i), source: testHost(1 + i/2)}
		if i <= 8 {
			c.source = testHost(0)
		}
		if i < 8 {
			c.owner = web.OperatorOwner
		}
		table.byConn[c.conn] = c
	}
	if victim := table.chooseVictim(); victim.acceptOrder != 10 {
		t.Errorf("the victim is %+v", victim)
	}
}

// testHost returns the source of the host with a number below 65,536.
func testHost(number int) netip.Addr {
	return sourceOf(fmt.Sprintf("10.0.%d.%d:1000", number/256, number%256))
}

func TestAddressesOfOneIPv6NetworkCountTogether(t *testing.T) {
	table := connTable{byConn: map[net.Conn]*connInfo{}}
	for i, addr := range []string{"10.0.0.1:1", "10.0.0.1:2", "[2001:db8::1]:1", "[2001:db8::2]:1", "[2001:db8::3]:1"} {
		c := &connInfo{conn: new(closeRecorder), acceptOrder: uint64(i), source: sourceOf(addr)}
		table.byConn[c.conn] = c
	}
	if victim := table.chooseVictim(); victim.acceptOrder != 2 {
		t.Errorf("the victim is %+v", victim)
	}
}

func TestEvictionCancelsTheRequest(t *testing.T) {
	table := connTable{byConn: map[net.Conn]*connInfo{}}
	table.silent.OnEvict = func(netip.Addr) {}
	var contexts []context.Context
	for range maxConnections + 1 {
		conn, _ := net.Pipe()
		contexts = append(contexts, table.add(t.Context(), conn))
		table.admit(table.byConn[conn])
	}
	for i, ctx := range contexts {
		if canceled := ctx.Err() != nil; canceled != (i == 0) {
			t.Errorf("connection %d: canceled is %v", i, canceled)
		}
	}
}

// A writeRecorder is a response that records the size of its largest write.
type writeRecorder struct {
	*httptest.ResponseRecorder
	largestWriteBytes int
}

func (w *writeRecorder) Write(b []byte) (int, error) {
	w.largestWriteBytes = max(w.largestWriteBytes, len(b))
	return w.ResponseRecorder.Write(b)
}

func TestDeadLettersAreEncodedInParts(t *testing.T) {
	letters := []storedDeadLetter{{}} // a record that cannot be read
	want := api.List[api.DeadLetter]{Items: []api.DeadLetter{{}}, NextCursor: "0/4"}
	for _, payload := range []string{"", "\xff", strings.Repeat("\n€\"", 50_000), strings.Repeat("\x00", 200_000)} {
		letters = append(letters,
			storedDeadLetter{record: &queuestate.DeadRecord{Payload: []byte(payload), Key: []byte("k")}})
		content := api.NewRecordContent([]byte("k"), record.Headers(nil).AllBytes(), []byte(payload))
		content.Headers = nil
		want.Items = append(want.Items, api.DeadLetter{Appended: time.UnixMicro(0).UTC(), RecordContent: content})
	}
	w := &writeRecorder{ResponseRecorder: httptest.NewRecorder()}
	writeDeadLetters(w, letters, want.NextCursor)
	var got api.List[api.DeadLetter]
	if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("the page differs (%v): %.400s", err, w.Body)
	}
	if w.largestWriteBytes >= web.MinTrackedWriteBytes {
		t.Errorf("a write has %d bytes", w.largestWriteBytes)
	}
}
