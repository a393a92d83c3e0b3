package rest

import (
	"net/url"
	"testing"

	"felix/broker/api"
)

func TestNamesAreEscapedOrRejected(t *testing.T) {
	for _, tt := range []struct {
		target Target
		want   string // empty if a name is invalid
	}{
		{ListTenants.At().Target, "/v1/tenants"},
		{DeleteKey.At("a/../b", "{key}?").Target, "/v1/tenants/a%2F..%2Fb/keys/%7Bkey%7D%3F"},
		{GetTenant.At("...").With(url.Values{"a": {"&"}}).With(url.Values{"b": {""}}).Target, "/v1/tenants/...?a=%26&b="},
		{AbortTransaction.At("t", "n", "..").Target, "/v1/tenants/t/namespaces/n/transactions/%2E%2E/abort"},
		{AbortTransaction.At("t", "n", "").Target, ""},
		{DeleteKey.At("t", "").Target, ""},
		{DeleteKey.At("t", ".").Target, ""},
		{DeleteKey.At("t", "..").Target, ""},
		{DeleteKey.At("..", "k").Target, ""},
	} {
		got, err := tt.target.URL()
		if got != tt.want || (err == api.ErrInvalidName) != (tt.want == "") {
			t.Errorf("%s with %q: got %q, %v, want %q", tt.target.Route.Pattern, tt.target.Names, got, err, tt.want)
		}
	}
}
