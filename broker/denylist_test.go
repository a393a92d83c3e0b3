package broker

import (
	"fmt"
	"strings"
	"testing"
)

func TestLocalDenylistIsLimited(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	b := f.brokers["a"]
	request := func(tenant, subject string, denied bool, want int, phrase string) {
		t.Helper()
		body := fmt.Sprintf(`{"tenant_id":%q,"subject":%q,"denied":%t}`, tenant, subject, denied)
		status, text, err := requestOverSocket(b, "POST", "/v1/cluster/local-denylist", body)
		if err != nil || status != want || !strings.Contains(text, phrase) {
			t.Errorf("%.80s: got %d %.200s (%v), want %d %s", body, status, text, err, want, phrase)
		}
	}
	request(DefaultName, strings.Repeat("s", 1025), true, 400, "1025 bytes")
	for i := range 999 {
		f.must(b.membership.SetDenied("deleted", fmt.Sprint("cert:", i), true))
	}
	request(DefaultName, "cert:last", true, 200, "")
	request(DefaultName, "cert:extra", true, 409, "limit of 1000")
	request(DefaultName, "cert:last", true, 200, "")

	// Entries of a deleted tenant can still be removed to free capacity.
	request("deleted", "cert:0", false, 200, "")
	request(DefaultName, "cert:extra", true, 200, "")
}
