package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/broker"
	"felix/client"
)

// startWithConfig starts felixd with a configuration file that has the given content.
func startWithConfig(t *testing.T, content string, args ...string) *daemon {
	t.Helper()
	file := filepath.Join(t.TempDir(), "felix.yaml")
	writeFile(t, file, content)
	return startDaemon(t, nil, append(args, "--config", file, "--segment-bytes", "1MiB")...)
}

func writeFile(t *testing.T, file, content string) {
	t.Helper()
	if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

// expectCommand runs another felixd with the home directory of d. It fails the test unless the exit
// code is code and the output contains all parts.
func (d *daemon) expectCommand(args string, code int, parts ...string) {
	d.t.Helper()
	cmd := exec.Command(binary, strings.Fields(args)...)
	cmd.Env = testEnviron(d.home)
	out, _ := cmd.CombinedOutput()
	isMissing := func(part string) bool { return !strings.Contains(string(out), part) }
	if cmd.ProcessState.ExitCode() != code || slices.ContainsFunc(parts, isMissing) {
		d.t.Fatalf("felixd %s: %v\n%s\nwant code %d and %q", args, cmd.ProcessState, out, code, parts)
	}
}

func (d *daemon) setting(key string) broker.Setting {
	_, response := d.adminRequest("GET", "/v1/settings", "")
	all := decodeJSON[struct{ Items []broker.Setting }](response).Items
	return all[slices.IndexFunc(all, func(s broker.Setting) bool { return s.Key == key })]
}

func (d *daemon) waitForLog(text string) {
	d.t.Helper()
	eventually(d.t, text+" in the log", func() bool { return strings.Contains(d.stderr.String(), text) })
}

func TestReload(t *testing.T) {
	d := startWithConfig(t, "max_client_connections: 1\nlog_level: error", "--max-connections-per-ip", "9")
	defer d.dial(t.Context()).Close()
	if c, err := client.Dial(t.Context(), d.Listen, client.WithCAFile(d.CAFile)); err == nil {
		c.Close()
		t.Fatal("a second client was accepted")
	}
	d.expectCommand("reload", exitOK, "Nothing has changed.")
	if log := d.stderr.String(); strings.Contains(log, "is reloaded") {
		t.Errorf("at log_level error: %s", log)
	}

	writeFile(t, d.ConfigFile, "max_client_connections: 0\ndev_shards: 4\nmax_connections_per_ip: 1")
	d.expectCommand("config check", exitOK, "max_client_connections will change on `felixd reload`: 1 -> 0")
	d.expectCommand("reload", exitOK, "max_client_connections changed: 1 -> 0", "log_level changed: error -> info",
		"dev_shards requires a restart: 1 -> 4", "flag --max-connections-per-ip overrides it")
	d.dial(t.Context()).Close()
	d.waitForLog("the configuration is reloaded")
	if s := d.setting("dev_shards"); s.Value != "1" || s.PendingValue != "4" || s.Reloadable || s.Origin != "default" {
		t.Errorf("%+v", s)
	}
	if s := d.setting("max_client_connections"); s.Value != "0" || !s.Reloadable || s.Origin != d.ConfigFile+":1" {
		t.Errorf("%+v", s)
	}

	// A reverted change is no longer pending, and a new spelling of a value is not a change.
	writeFile(t, d.ConfigFile, "max_client_connections: 0\nmax_frame_bytes: 16777216\nauto_create: yes")
	if _, response := d.adminRequest("POST", "/v1/reload", ""); strings.TrimSpace(response) != `{"changed":[],"pending_restart":[]}` {
		t.Error(response)
	}
	if s := d.setting("dev_shards"); s.PendingValue != "" {
		t.Errorf("%+v", s)
	}
}

func TestReloadOfNestedQuota(t *testing.T) {
	t.Parallel()
	d := startWithConfig(t, "tenant_quota:\n  publish-bytes: 1000")
	writeFile(t, d.ConfigFile, "tenant_quota:\n  publish-records: 9")
	d.expectCommand("reload", exitOK, "tenant_quota changed")
	_, quota := d.adminRequest("GET", "/v1/tenants/default/quota", "")
	if !strings.Contains(quota, `"msgs_per_sec":9`) || strings.Contains(quota, ":1000") {
		t.Errorf("the quota is %s", quota)
	}
}

func TestReloadOfBrokenFiles(t *testing.T) {
	t.Parallel()
	d := startWithConfig(t, "memory_budget: 128MiB\nmax_client_connections: 5")
	const good = "max_client_connections: 6\n"
	for content, wantError := range map[string]string{
		"":                     "is empty, but previously set memory_budget",
		good + "[":             "is not valid YAML",
		good + "log_levl: 1":   "did you mean log_level?",
		good + "dev_shards: 0": "dev_shards is",

		good + "publish_conn_inflight_bytes: 1MiB":                   "exceeds publish_conn_inflight_bytes",
		good + "tenant_quota: {publish-bytes: 2TiB}":                 "give publish-bytes as",
		good + "max_conn_window: 1KiB":                               "max_conn_window is 1 KiB",
		good + "tls_client_ca: /nowhere":                             "tls_client_ca is",
		good + "memory_budget: 1GiB\npublish_inflight_bytes: 256MiB": "memory_budget stays 128 MiB until a restart",
	} {
		writeFile(t, d.ConfigFile, content)
		d.signal(syscall.SIGHUP)
		d.signal(syscall.SIGHUP)
		d.expectCommand("reload --config "+d.ConfigFile, exitFailure, wantError, "keeps its current configuration")
		d.expectCommand("config check", exitFailure, wantError)
		if s := d.setting("max_client_connections"); s.Value != "5" {
			t.Fatalf("%q has changed %+v", content, s)
		}
	}
	d.waitForLog("configuration rejected")
	writeFile(t, d.ConfigFile, "# defaults")
	d.signal(syscall.SIGHUP)
	eventually(t, "the default", func() bool { return d.setting("max_client_connections").Origin == "default" })
}

func TestReloadFindsItsBroker(t *testing.T) {
	t.Parallel()
	d := startWithConfig(t, "")
	other := startDaemon(t, []string{"XDG_CONFIG_HOME=" + d.home}, "--segment-bytes", "1MiB")
	d.expectCommand("reload", exitUsage, "2 local brokers are running", d.AdminSocket, other.AdminSocket)
	d.expectCommand("reload --config "+d.ConfigFile, exitOK, "Nothing has changed.")
	d.expectCommand("reload --admin-socket "+other.AdminSocket, exitOK, "has no configuration file")
	d.expectCommand("reload --data "+filepath.Dir(other.AdminSocket), exitOK, "has no configuration file")
	d.expectCommand("reload --data /nowhere", exitFailure, "connect to broker at /nowhere/admin.sock")
	d.expectCommand("reload --log-level warn", exitUsage, "write `log_level: warn`")
}

// felixd survives SIGHUPs that start before it re-executes itself to set the timer slack, and
// continue until it is ready.
func TestHangupsDuringStart(t *testing.T) {
	home := t.TempDir()
	cmd := exec.Command(binary, "--listen=127.0.0.1:0", "--admin=off", "--segment-bytes=1MiB", "--data", home+"/data")
	var out syncBuffer
	cmd.Env, cmd.Stdout, cmd.Stderr = testEnviron(home, "FELIX_UNREAD=1"), &out, &out
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	defer func() {
		cmd.Process.Kill()
		<-ended
	}()
	for began := time.Now(); !strings.Contains(out.String(), "is reloaded"); <-time.After(100 * time.Microsecond) {
		if len(ended) > 0 || time.Since(began) > testTimeout {
			t.Fatalf("felixd did not become ready: %s", &out)
		}
		// the signal handlers are installed
		if strings.Contains(out.String(), "FELIX_UNREAD") {
			cmd.Process.Signal(syscall.SIGHUP)
		}
	}
}
