package main

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"io"
	"log"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/health"
	"felix/cmd/internal/settings"
)

func wantAll(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%q is not in:\n%.4000s", part, text)
		}
	}
}

func wantNone(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if at := strings.Index(text, part); at >= 0 {
			t.Errorf("%q is in: %.300q", part, text[max(at-100, 0):])
		}
	}
}

func putFile(t *testing.T, name, content string) {
	t.Helper()
	must(t, os.MkdirAll(filepath.Dir(name), 0o700))
	must(t, os.WriteFile(name, []byte(content), 0o600))
}

func fileText(name string) string {
	content, _ := os.ReadFile(name)
	return string(content)
}

func TestDoctorReportsProblems(t *testing.T) {
	s := newFakeAdmin(t, incidentStatus(0))
	u := user{t, s.environ}
	text := u.run(exitFailure, "doctor --context prod-eu")
	for _, p := range incidentStatus(0).Problems {
		wantAll(t, text, append(p.Evidence, string(p.Code), p.Description, p.Impact, p.Advice, "\n    "+p.SuggestedCommand+"\n")...)
	}
	wantAll(t, text, "prod-eu: 3 problems", hotKey, "command above: --context prod-eu", "Not checked: the broker's machine")
	wantNone(t, text, "\x1b", "open files")
	wantNone(t, u.run(exitFailure, "doctor --only subscriber-lag,shard-hot"), "fx-2")
	wantAll(t, u.run(exitFailure, "doctor --only disk-slow -o json"), `"problems":[{"code":"disk-slow"`)
	wantAll(t, u.run(exitUsage, "doctor --only subscriber-lg"), "did you mean subscriber-lag?")
	if text := u.run(exitOK, "doctor --only disk-full"); text != "" {
		t.Errorf("without such a problem: %q", text)
	}

	s.status.Store(floodedStatus())
	if text := u.run(exitFailure, "doctor"); strings.Count(text, "▲ failure") != 1000 ||
		strings.Contains(text, "\x1b") {
		t.Errorf("a file gets:\n%.2000s", text)
	}
	openTerminal(t, 80, 24, s.environ, "doctor").press("", "more problems like these: felix doctor --only config-not-applied")
}

func TestDoctorFailsIfACheckFailsOrCannotRun(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	u := newUser(t, "FELIX_ADMIN="+f.broker.AdminAddr().String(), "FELIX_CA_FILE="+f.broker.CAFile())
	closed := httptest.NewServer(nil)
	closed.Close()
	wantAll(t, u.run(exitFailure, "doctor --server %s", closed.Listener.Addr()), "WARN  TCP")

	status := incidentStatus(0)
	status.Problems = []health.Problem{}
	status.Brokers[1].UnreachableFor = 2 // too short for node-down
	u = user{t, newFakeAdmin(t, status).environ}
	wantAll(t, u.run(exitFailure, "doctor"), "Not checked: the broker's machine", "Not checked: broker fx-2")
}

func TestExplain(t *testing.T) {
	u := newUser(t, "FELIX_CLI_CONTEXT=none-such")
	for _, k := range health.ProblemKinds {
		wantAll(t, u.run(exitOK, "explain"), string(k.Code), k.Title)
		wantAll(t, u.run(exitOK, "explain %s", k.Code), k.HelpPage())
	}
	u.run(exitUsage, "explain nothing")
}

// forwardTCP returns the address of a proxy that forwards TCP, but not UDP, to the given address.
func forwardTCP(t *testing.T, to string) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	t.Cleanup(func() { listener.Close() })
	go func() {
		for in, err := listener.Accept(); err == nil; in, err = listener.Accept() {
			if out, err := net.Dial("tcp", to); err == nil {
				go func() { io.Copy(out, in); out.Close() }()
				io.Copy(in, out)
			}
			in.Close()
		}
	}()
	return listener.Addr().String()
}

func TestDoctorFindsBlockedUDP(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	u := newUser(t, "FELIX_ADMIN="+f.broker.AdminAddr().String(), "FELIX_CA_FILE="+f.broker.CAFile())
	wantAll(t, u.run(exitFailure, "doctor --server %s", forwardTCP(t, f.broker.Addr().String())),
		"udp-blocked", "ok    TCP", "WARN  UDP")
	wantAll(t, u.run(exitOK, "top --once"), "udp-blocked")
	openTerminal(t, 80, 24, u.environ, "doctor", "--server", "127.0.0.1:1").
		press("", "udp-blocked", "WARN TCP, UDP; -o wide", "Machine of broker")
	text := u.run(exitOK, "doctor")
	wantAll(t, text, "ok    UDP", "ok    certificate", "Machine of broker", "mount options")
	wantNone(t, text, "udp-blocked", "Not checked")
}

func TestDoctorWithoutABroker(t *testing.T) {
	t.Parallel()
	u, data := newUser(t), t.TempDir()
	must(t, newFixture(t, broker.Config{DataDir: data, Log: broker.LogConfig{SegmentBytes: 1 << 20}}).broker.Close())
	file, err := os.OpenFile(data+"/meta/history", os.O_WRONLY, 0)
	must(t, err)
	defer file.Close()
	last := &health.Status{Time: time.Now(), Problems: []health.Problem{
		{Code: health.DiskFull, Description: "its last words", Since: time.Now()},
	}}
	must(t, health.OpenHistory(nil, file).Record(last))
	text := u.run(exitUnavailable, "doctor --admin %s/admin.sock --server 127.0.0.1:1", data)
	wantAll(t, text, "no response", "WARN  TCP", "systemctl status", "may NOT be the broker's", "last words")
	wantNone(t, text, "no problems")
	u.run(exitUnavailable, "doctor --only subscriber-lag --admin 127.0.0.1:1")

	putFile(t, filepath.Join(data, health.StallDumpDir, "trace"), "of the stall")
	wantAll(t, u.run(exitOK, "doctor --admin 127.0.0.1:1 --data %s --bundle %[1]s/b", data), "missing data from the running broker")
	files := readBundle(t, data+"/b")
	wantAll(t, files["stall/trace"]+files["problems.json"], "of the stall", "last words")
}

func TestDoctorWithAnExpiredCertificate(t *testing.T) {
	t.Parallel()
	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{NotAfter: time.Now().Add(-time.Hour), IPAddresses: []net.IP{{127, 0, 0, 1}}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	must(t, err)
	ca := filepath.Join(t.TempDir(), "ca.pem")
	putFile(t, ca, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})))
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		wantNone(t, r.Header.Get("Authorization"), "secret")
		w.WriteHeader(http.StatusServiceUnavailable)
		problems := []health.Problem{{Code: health.CertExpiring, Severity: health.SeverityActNow}}
		json.NewEncoder(w).Encode(api.Readiness{Problems: health.VisibleProblems(nil, problems)})
	}))
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.TLS = &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: private}}, NextProtos: []string{"felix/1"},
	}
	server.StartTLS()
	defer server.Close()
	u := newUser(t, "FELIX_ADMIN="+server.URL, "FELIX_AUTH_TOKEN=secret")
	wantAll(t, u.run(exitFailure, "doctor --ca %s --server %s", ca, server.Listener.Addr()),
		"cert-expiring", "WARN  certificate", "has expired", "felixd reload")
	// The certificate is not trusted.
	wantNone(t, u.run(exitUnavailable, "doctor"), "cert-expiring")
}

func TestDoctorFix(t *testing.T) {
	root := t.TempDir()
	rmem, wmem := root+"/proc/sys/net/core/rmem_max", root+"/proc/sys/net/core/wmem_max"
	putFile(t, rmem, "212992\n")
	putFile(t, wmem, "99999999\n")
	putFile(t, root+sysctlFile, "vm.swappiness=1\nnet.core.rmem_max=1")
	fix := func(environ []string, typed string, wantCode int, wantText, wantValue string) {
		t.Helper()
		var out syncBuffer
		code := run(t.Context(), processEnv{
			args: []string{"doctor", "--fix"}, environ: environ, stdin: strings.NewReader(typed), stdout: &out, stderr: &out,
			interactive: true, systemPathPrefix: root,
		})
		wantAll(t, out.String(), wantText)
		if code != wantCode || fileText(rmem) != wantValue {
			t.Errorf("exit code %d, rmem_max is %q", code, fileText(rmem))
		}
	}
	fix(newFixture(t, broker.Config{}).environ, "y\n", exitFailure, "another machine", "212992\n")
	fix(nil, "n\n", exitFailure, "net.core.rmem_max=16777216   # currently 208 KiB\nWrite these", "212992\n")
	fix(nil, "y\n", exitOK, sysctlFile, "16777216\n")
	fix(nil, "", exitOK, "no sysctl", "16777216\n")
	got := fileText(wmem) + fileText(root+sysctlFile)
	if got != "99999999\nvm.swappiness=1\nnet.core.rmem_max=16777216\n" {
		t.Errorf("wmem_max and the file are %q", got)
	}
}

// readBundle returns the files in a support bundle, with profiles decompressed.
func readBundle(t *testing.T, file string) map[string]string {
	t.Helper()
	packed, err := gzip.NewReader(strings.NewReader(fileText(file)))
	must(t, err)
	files, archive := map[string]string{}, tar.NewReader(packed)
	for header, err := archive.Next(); err != io.EOF; header, err = archive.Next() {
		must(t, err)
		content, _ := io.ReadAll(archive) // Next repeats an error
		if inner, err := gzip.NewReader(bytes.NewReader(content)); err == nil {
			content, err = io.ReadAll(inner)
			must(t, err)
		}
		files[strings.TrimPrefix(header.Name, "felix-bundle/")] = string(content)
	}
	return files
}

func TestBundle(t *testing.T) {
	t.Parallel()
	var logged syncBuffer
	dir, adminKey := t.TempDir(), rand.Text()+rand.Text()
	putFile(t, dir+"/admin.key", adminKey)
	loaded, err := settings.Load(settings.Input{Flags: map[string]string{"admin_key_file": dir + "/admin.key"}})
	must(t, err)
	f := newFixture(t, broker.Config{
		Auth: broker.AuthTokens, Source: loaded.ConfigSource(),
		AdminKeyFile: dir + "/admin.key", RecentLog: func() []byte { return []byte(logged.String()) },
		Logger: slog.New(slog.NewTextHandler(&logged, &slog.HandlerOptions{Level: slog.LevelDebug})),
	})
	u, data := newUser(t, append(f.environ, "FELIX_AUTH_TOKEN="+adminKey)...), f.broker.DataDir()
	apiKey := strings.TrimSpace(u.run(exitOK, "key create shop --role admin"))
	u.run(exitOK, "pub orders card-5555 --key %s --count 1000 --token %s", hotKey, apiKey)
	u.run(exitDenied, "pub orders card-5555 --token mistyped-password")
	putFile(t, filepath.Join(data, health.StallDumpDir, "trace"), "of the stall")
	logged.Write([]byte("a line\n"))

	u.run(exitOK, "doctor --bundle %s/b", dir)
	u.run(exitConflict, "doctor --bundle %s/b", dir)
	files := readBundle(t, dir+"/b")
	for name, part := range map[string]string{
		"doctor.txt": "Machine of broker", "status.json": `"brokers":[{`, "series.json": `"step_seconds":10,`,
		"problems.json": `"problems":[`, "settings.json": "admin_key_file", "log": "a line", "metrics.txt": "felix_",
		"goroutines.txt": "Loop", "heap.pprof": "inuse_space", "cpu.pprof": "nanoseconds", "stall/trace": "of the stall",
	} {
		wantAll(t, name+": "+files[name], part)
	}
	wantNone(t, files["README.txt"], "missing")
	for _, secret := range []string{
		adminKey, apiKey, "mistyped-password", "card-5555", hotKey, strings.Split(fileText(data+"/tls/key.pem"), "\n")[2],
		// The last entry has the format of /debug/pprof/cmdline.
		fileText(data + "/meta/secret")[:24], os.Args[0] + "\x00",
	} {
		for _, content := range files {
			wantNone(t, content, secret, hex.EncodeToString([]byte(secret)), base64.StdEncoding.EncodeToString([]byte(secret)))
		}
	}

	putFile(t, dir+"/piped", u.run(exitOK, "doctor --bundle -"))
	wantAll(t, readBundle(t, dir+"/piped")["log"], "a line")

	// A tenant administrator may not read the broker's log or traces.
	wantAll(t, u.run(exitOK, "doctor --bundle %s/tenant --token %s", dir, apiKey), "missing log", "missing stall/trace")
}

func TestBundleHasNoKeysOfAHotShard(t *testing.T) {
	u, file := user{t, newFakeAdmin(t, incidentStatus(0)).environ}, filepath.Join(t.TempDir(), "b")
	wantAll(t, u.run(exitOK, "top -o json"), hotKey)
	u.run(exitOK, "doctor --bundle %s", file)
	files := readBundle(t, file)
	for _, name := range []string{"doctor.txt", "status.json"} {
		wantAll(t, files[name], "shard 5 of clicks")
		wantNone(t, files[name], hotKey)
	}
}
