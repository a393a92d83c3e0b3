package interop

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestClientSurvivesTenTokenExpiries runs the published client while its tokens expire. With
// FELIX_INTEROP_STRICT=1, the broker also ends each session when its token expires. That forces a
// reconnect every time and needs an idle machine.
func TestClientSurvivesTenTokenExpiries(t *testing.T) {
	requirePythonClient(t)
	t.Parallel()
	root, file := strings.Repeat("r", 32), filepath.Join(t.TempDir(), "admin.key")
	if err := os.WriteFile(file, []byte(root), 0o600); err != nil {
		t.Fatal(err)
	}
	args := []string{"--auth", "tokens", "--admin-key-file", file, "--exchange-token-ttl-seconds", "4"}
	args = append(args, "--auto-create=on_read") // the script subscribes before it publishes
	strict := os.Getenv("FELIX_INTEROP_STRICT") == "1"
	if strict {
		args = append(args, "--session-max-age-seconds", "0")
	}
	b := startBroker(t, args...)
	b.token = root
	var made struct{ Key string }
	b.rest(http.MethodPost, "/v1/tenants", command{"tenant_id": tenant}, http.StatusCreated)
	if err := json.Unmarshal(b.rest(http.MethodPost, "/v1/tenants/t1/keys", command{"name": "shop"}, http.StatusCreated), &made); err != nil {
		t.Fatal(err)
	}
	b.rest(http.MethodPost, "/v1/tenants/t1/rbac/groupings", command{"user": "key:shop", "role": "role:developer"},
		http.StatusCreated)
	printed, err := run(2*waitTimeout, cleanEnviron(os.Environ()), tools.python, filepath.Join(tools.scripts, "token_expiry.py"),
		b.Listen, b.CAFile, b.Admin, made.Key, "10", fmt.Sprint(strict))
	var got struct{ Records, Tokens int }
	if err != nil || json.Unmarshal([]byte(lastLine(printed)), &got) != nil || got.Records == 0 || got.Tokens < 2 {
		t.Fatalf("%v\n%s", err, printed)
	}
	t.Logf("%+v", got)
}
