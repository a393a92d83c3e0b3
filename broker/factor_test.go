package broker

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
)

func TestRESTReportsAndChecksReplicationFactor(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	f.publishRange(f.dial("a"), 0, 1)
	const streams, caches = "/v1/tenants/default/namespaces/default/streams", "/v1/tenants/default/namespaces/default/caches"
	for _, test := range []struct {
		method, path, body string
		status             int
		want               string
	}{
		{"POST", streams, `{"stream":"s","durable":true,"replication_factor":1}`, 201, `"replication_factor":3`},
		{"POST", streams, `{"stream":"s","durable":true,"replication_factor":3}`, 200, `"replication_factor":3`},
		{"PATCH", streams + "/s", `{"replication_factor":3}`, 200, `"replication_factor":3`},
		{"POST", streams, `{"stream":"memory","durable":false,"replication_factor":3}`, 400, "has no replicas"},
		{"POST", streams, `{"stream":"memory","durable":false,"replication_factor":1}`, 201, `"replication_factor":1`},
		{"POST", caches, `{"cache":"c","replication_factor":3}`, 201, `"replication_factor":3`},
		{"POST", streams, `{"stream":"five","replication_factor":5}`, 400, "felix cluster replication-factor 5"},
		{"PATCH", caches + "/c", `{"replication_factor":5}`, 400, "replication factor is 3"},
		{"POST", streams, `{"stream":"seven","replication_factor":7}`, 400, "from 1 to 5"},
		{"POST", "/v1/cluster/replication-factor", `{"replication_factor":5}`, 200, "the cluster has 3"},
		{"GET", "/v1/cluster", "", 200, `"replication_factor":5`},
		{"POST", streams, `{"stream":"five","durable":true,"replication_factor":5}`, 201, `"replication_factor":3`},
	} {
		url := fmt.Sprint("http://", f.brokers["a"].AdminAddr(), test.path)
		request, err := http.NewRequestWithContext(f.ctx, test.method, url, strings.NewReader(test.body))
		f.must(err)
		request.Header.Set("Content-Type", "application/json")
		response, err := http.DefaultClient.Do(request)
		f.must(err)
		body, err := io.ReadAll(response.Body)
		response.Body.Close()
		f.must(err)
		if response.StatusCode != test.status || !strings.Contains(string(body), test.want) {
			t.Errorf("%+v: got %d %s", test, response.StatusCode, body)
		}
	}
}
