package kafka_test

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/broker/api"
	"felix/netio/memnet"
)

// A record is produced, fetched and downloaded over a quarter of a link of 1 Mbit/s.
func TestSlowLinkCarriesALargeRecord(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testSlowLinkCarriesALargeRecord)
}

func testSlowLinkCarriesALargeRecord(t *testing.T) {
	const size = 5_000_000
	b := startBroker(t, func(c *felixbroker.Config) { c.Admin = "127.0.0.1:0" })
	b.createTopic("large", 1)
	link := memnet.NewLink(t, memnet.Shape{Delay: 15 * time.Millisecond, BytesPerSecond: 125_000 / 4})
	c := b.dialRaw()
	must(t, c.SetDeadline(time.Now().Add(10*time.Minute)))
	produced := c.do(produceRequestFor("large", batchSpec{}.encode(strings.Repeat("x", size))))
	fetched := c.do(fetchFrom("large", 0)).(*kmsg.FetchResponse)
	if got := len(fetched.Topics[0].Partitions[0].RecordBatches); got < size {
		t.Fatalf("fetched %d bytes after the response %s", got, describeProduced(produced))
	}

	rest := api.Client{
		BaseURL: "http://" + b.AdminAddr().String(), Transport: b.httpTransport(),
		Timeout: 10 * time.Second, RestartTimeoutOnProgress: true,
	}
	path := api.NamespacePath("default", "default") + "/streams/large/records/0/0/payload"
	var payload []byte
	if _, err := rest.Do(t.Context(), http.MethodGet, path, nil, &payload); err != nil || len(payload) != size {
		t.Fatalf("downloaded %d bytes: %v", len(payload), err)
	}
	time.AfterFunc(time.Second, func() { link.Set(memnet.Shape{BlackHole: true}) })
	start := time.Now()
	_, err := rest.Do(t.Context(), http.MethodGet, path, nil, &payload)
	if !errors.Is(err, context.DeadlineExceeded) || time.Since(start) > 12*time.Second {
		t.Errorf("a silent download ended after %v: %v", time.Since(start), err)
	}
	link.Set(memnet.Shape{})
}
