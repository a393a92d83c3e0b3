package broker

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"felix/broker/internal/service"
	"felix/client"
	"felix/netio/wire"
)

// restRequest sends a request to the admin listener and returns the status and the code and message of an error.
func restRequest(t *testing.T, b *Broker, method, path string, body any) (status int, code, message string) {
	t.Helper()
	var content io.Reader
	if body != nil {
		text, err := json.Marshal(body)
		if err != nil {
			t.Fatal(err)
		}
		content = bytes.NewReader(text)
	}
	request, err := http.NewRequest(method, "http://"+b.AdminAddr().String()+path, content)
	if err != nil {
		t.Fatal(err)
	}
	response, err := http.DefaultTransport.RoundTrip(request)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	var errorBody struct{ Code, Message string }
	if response.StatusCode >= 400 {
		if err := json.NewDecoder(response.Body).Decode(&errorBody); err != nil {
			t.Fatalf("%s %s: %d without an error: %v", method, path, response.StatusCode, err)
		}
	}
	return response.StatusCode, errorBody.Code, errorBody.Message
}

const restStreams = "/v1/tenants/default/namespaces/default/streams"

// publishAndRead publishes a record to a stream and reads it back.
func publishAndRead(ctx context.Context, c *client.Client, stream string, data []byte) error {
	ack, err := c.Publish(ctx, stream, data)
	if err != nil {
		return err
	}
	sub, err := c.Subscribe(ctx, stream, client.FromOffset(ack.Offset))
	if err != nil {
		return fmt.Errorf("published, but subscribe: %w", err)
	}
	defer sub.Close()
	m, err := sub.Next(ctx)
	if err != nil {
		return fmt.Errorf("published, but next: %w", err)
	}
	if m.Offset != ack.Offset || !bytes.Equal(m.Data, data) {
		return fmt.Errorf("published %d bytes at %d, received %d at %d", len(data), ack.Offset, len(m.Data), m.Offset)
	}
	return nil
}

// Each name either works end to end, by first use and over REST, or is rejected everywhere with a
// reason.
func TestNames(t *testing.T) {
	defer http.DefaultTransport.(*http.Transport).CloseIdleConnections()
	b := mustStart(t, Config{Admin: "127.0.0.1:0"})
	c := mustDial(t, b, client.WithTuning(client.Tuning{NotFoundRetryTimeout: 1}))
	long := strings.Repeat("a", wire.MaxStreamNameBytes)
	names := map[string]bool{ // true if the name is valid
		"orders": true, "Orders": true, "ORDERS": true, "0": true, "a.b": true, "a..b": true, "a-_.": true, long: true,
		"": false, ".": false, "..": false, "../../etc": false, "/": false, "a/b": false, `a\b`: false, "\x00": false, "a\x00b": false, " ": false, "a b": false,
		"ä": false, "注文": false, "😀": false, "a\u0301": false, "\u202eabc": false, "\xff\xfe": false,
		"-a": true, "_a": true, ".a": true, "...": true, "_felix": true,
		"a\n": false, "%2e%2e": false, long + "a": false,
	}
	for size := 1; size <= 300; size += 13 {
		names[strings.Repeat("n", size)] = size <= wire.MaxStreamNameBytes
	}
	ctx := testContext(t)
	for name, good := range names {
		short := name[:min(len(name), 20)]
		err := publishAndRead(ctx, c, name, []byte(name))
		status, code, message := restRequest(t, b, http.MethodPost, restStreams, map[string]any{"stream": name, "durable": true})
		getStatus, _, _ := restRequest(t, b, http.MethodGet, restStreams+"/"+url.PathEscape(name), nil)
		if good {
			if err != nil {
				t.Errorf("%q: %v", short, err)
			}
			// first use has created the stream
			if status != http.StatusOK || getStatus != http.StatusOK {
				t.Errorf("%q: POST %d %s, GET %d", short, status, message, getStatus)
			}
			continue
		}
		rejected := func(err error) bool {
			return errors.Is(err, client.ErrInvalid) && strings.Contains(err.Error(), "name")
		}
		if !rejected(err) {
			t.Errorf("%q: publish gave %v", short, err)
		}
		if _, err := c.Subscribe(ctx, name); !rejected(err) {
			t.Errorf("%q: subscribe gave %v", short, err)
		}
		if status != http.StatusBadRequest || code != "invalid_request" || !strings.Contains(message, "name") {
			t.Errorf("%q: POST %d %s %s", short, status, code, message)
		}
		// an empty name, a slash and dots change the URL's path
		if getStatus != http.StatusBadRequest && len(name) > 2 {
			t.Errorf("%q: GET %d", short, getStatus)
		}
	}
	for name, good := range names {
		if status, _, _ := restRequest(t, b, http.MethodDelete, restStreams+"/"+url.PathEscape(name), nil); good && status != http.StatusNoContent || !good && status < 300 {
			t.Errorf("%q: DELETE %d", name[:min(len(name), 20)], status)
		}
	}
	if n := b.catalog.Counts().Streams; n != 0 {
		t.Errorf("%d streams are left", n)
	}
}

// Records up to the size limit are returned unchanged. A record that is one byte larger is
// rejected before anything is stored.
func TestSizes(t *testing.T) {
	t.Parallel()
	b := mustStart(t, Config{})
	ctx := longContext(t) // four of the records have the maximum size
	for _, durable := range []bool{false, true} {
		name := fmt.Sprintf("sizes-%v", durable)
		if err := b.CreateStream(ctx, StreamConfig{Name: name, InMemory: !durable}); err != nil {
			t.Fatal(err)
		}
		c := mustDial(t, b)
		// The overhead of a publish frame with one payload: header, request ID, mode, producer,
		// sequence, shard, shard count, routing, the lengths of three names, record count and
		// payload length.
		const head = wire.HeaderBytes + 8 + 1 + 8 + 8 + 4 + 4 + 1 + 3*2 + 4 + 4
		limit := wire.MaxFrameBytes - head - 2*len(DefaultName) - len(name)
		reportedLimit := limit + 4
		if durable {
			limit = service.MaxDurableRecordBytes
			reportedLimit = limit
		}
		for _, size := range []int{0, 1, limit - 1, limit} {
			data := bytes.Repeat([]byte{'x'}, size)
			if err := publishAndRead(ctx, c, name, data); err != nil {
				t.Errorf("%s: %d bytes: %v", name, size, err)
			}
		}
		// a page can also return the last record
		if durable {
			page, err := c.ReadPage(ctx, name, 0, 3, client.ReadOptions{})
			if err != nil || len(page.Records) != 1 || len(page.Records[0].Data) != limit || page.Next != 4 {
				t.Errorf("page of %d records up to %d: %v", len(page.Records), page.Next, err)
			}
		}
		var e *client.Error
		if _, err := c.Publish(ctx, name, make([]byte, limit+1)); !errors.As(err, &e) || !errors.Is(err, client.ErrInvalid) || !strings.Contains(e.Error(), fmt.Sprint(reportedLimit)) {
			t.Errorf("%s: %d bytes: %v", name, limit+1, err)
		}
		if _, err := c.Publish(ctx, name, make([]byte, limit+1), client.NoAck()); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("%s: without an ack: %v", name, err)
		}
		if _, err := c.Publish(ctx, name, make([]byte, limit), client.NoAck(), client.Key("k")); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("%s: with a key and without an ack: %v", name, err)
		}
		if err := publishAndRead(ctx, c, name, []byte("still here")); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A REST request body is accepted up to the size limit, and rejected above it.
func TestRESTBodySizes(t *testing.T) {
	defer http.DefaultTransport.(*http.Transport).CloseIdleConnections()
	b := mustStart(t, Config{Admin: "127.0.0.1:0"})
	const bound = 64 << 10
	around := len(`{"tenant_id":"t1","display_name":""}`)
	for _, size := range []int{bound - 1, bound} {
		// The body is read and parsed; only then is the display name found to be too long.
		body := map[string]string{"tenant_id": "t1", "display_name": strings.Repeat("d", size-around)}
		status, _, message := restRequest(t, b, http.MethodPost, "/v1/tenants", body)
		if status != http.StatusBadRequest || !strings.Contains(message, fmt.Sprint(size-around, " bytes")) {
			t.Errorf("a body of %d bytes: %d %s", size, status, message)
		}
	}
	status, code, message := restRequest(t, b, http.MethodPost, "/v1/tenants", map[string]string{"tenant_id": "t3", "display_name": strings.Repeat("d", bound+1-around)})
	if status != http.StatusRequestEntityTooLarge || code != "too_large" || !strings.Contains(message, "65536") {
		t.Errorf("a body of %d bytes: %d %s %s", bound+1, status, code, message)
	}
}
