package rbac

import (
	"strings"
	"testing"
)

func TestKeyRoundTrip(t *testing.T) {
	key := FormatKey("acme", "ci_job", [32]byte{1})
	tenant, name, _, err := ParseKey(key)
	if tenant != "acme" || name != "ci_job" || err != nil || TenantOf(key) != "acme" {
		t.Errorf("got %q, %q, %v", tenant, name, err)
	}
	for _, wrong := range []string{"", key[:len(key)-1], strings.Replace(key, "acme", "acmf", 1)} {
		if _, _, _, err := ParseKey(wrong); err != ErrMalformedKey || TenantOf(wrong) != "" {
			t.Errorf("%q: got %v, want ErrMalformedKey and no tenant", wrong, err)
		}
	}
}
