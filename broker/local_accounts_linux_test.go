package broker

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"felix/broker/api"
	"felix/client"
	"felix/netio/sockets"
)

// withAllListeners returns a default configuration that has every listener on host.
func withAllListeners(t *testing.T, host string) Config {
	address := host + ":0"
	probe, err := net.Listen("tcp", address)
	if host == "[::1]" && (errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.EAFNOSUPPORT)) {
		t.Skip("this machine has no IPv6 loopback address:", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	probe.Close()
	return Config{Cores: 1, Listen: address, Admin: address, HTTPListen: address, Kafka: KafkaConfig{Listen: address}}
}

// tryListeners sends requests without credentials from sockets of network, and returns their errors by name.
func tryListeners(t *testing.T, b *Broker, network sockets.Network) map[string]error {
	ctx := sockets.NewContext(testContext(t), network)
	results := map[string]error{}
	for name, transport := range map[string]client.Transport{"QUIC": client.QUIC, "TCP": client.TCP} {
		c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()), client.WithTransport(transport))
		if err == nil {
			_, err = c.Publish(ctx, "orders", nil)
			c.Close()
		}
		results[name] = err
	}
	dialTLS := kgo.Dialer(func(ctx context.Context, kind, address string) (net.Conn, error) {
		conn, err := network.DialContext(ctx, kind, address)
		if err != nil {
			return nil, err
		}
		return tls.Client(conn, &tls.Config{InsecureSkipVerify: true}), nil
	})
	for name, sasl := range map[string]kgo.Opt{
		"Kafka":              kgo.SASL(plain.Auth{User: "default/default", Pass: "any"}.AsMechanism()),
		"Kafka without SASL": kgo.SASL(),
	} {
		c, err := kgo.NewClient(kgo.SeedBrokers(b.ReadyInfo().Kafka), dialTLS, sasl, kgo.RequestRetries(0))
		if err != nil {
			t.Fatal(err)
		}
		_, results[name] = c.SeedBrokers()[0].Request(ctx, kmsg.NewPtrMetadataRequest())
		c.Close()
	}
	transport := &http.Transport{DialContext: network.DialContext, DisableKeepAlives: true}
	admin, data := "http://"+b.AdminAddr().String(), "http://"+b.HTTPAddr().String()
	for name, request := range map[string][3]string{
		"admin":        {admin, "GET", "/v1/tenants"},
		"metrics":      {admin, "GET", "/metrics"},
		"pprof":        {admin, "GET", "/debug/pprof/cmdline"},
		"console":      {admin, "POST", "/console/session"},
		"data":         {data, "GET", "/v1/whoami"},
		"probe: live":  {admin, "GET", "/live"},
		"probe: ready": {data, "GET", "/ready"},
	} {
		rest := api.Client{BaseURL: request[0], Transport: transport}
		_, results[name] = rest.Do(ctx, request[1], request[2], nil, new([]byte))
	}
	return results
}

func wantAllAdmitted(t *testing.T, results map[string]error) {
	t.Helper()
	for name, err := range results {
		if err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// wantOnlyProbesAdmitted checks that the other requests were rejected with the user's ID and a remedy.
func wantOnlyProbesAdmitted(t *testing.T, results map[string]error, uid int) {
	t.Helper()
	for name, err := range results {
		text := fmt.Sprint(err)
		isExplained := strings.Contains(text, fmt.Sprint("runs as user ", uid)) &&
			strings.Contains(text, "felix key create")
		switch {
		case strings.HasPrefix(name, "probe") != (err == nil):
			t.Errorf("%s: the error is %v", name, err)
		case err != nil && !isExplained && name != "Kafka without SASL": // That client gets no response.
			t.Errorf("%s: the error lacks the cause or the remedy: %v", name, err)
		}
	}
}

func TestDefaultBrokerAdmitsOnlyItsOwner(t *testing.T) {
	for _, host := range []string{"127.0.0.1", "[::1]"} {
		t.Run(host, func(t *testing.T) {
			b := mustStart(t, withAllListeners(t, host))
			wantAllAdmitted(t, tryListeners(t, b, sockets.OS))

			b.auth.localGuard.Admit(os.Geteuid() + 1) // The sessions of the owner stay in the cache.
			wantOnlyProbesAdmitted(t, tryListeners(t, b, sockets.OS), os.Geteuid())
			if _, err := createOverTCP(t, b, "", "/keys", `{"name":"eve"}`); err == nil || b.RequiresAuth() {
				t.Errorf("another account has created the first key: %v", err)
			}
			if _, err := mustDial(t, b, client.WithToken(newKey(t, b))).Publish(t.Context(), "orders",
				nil); err != nil {
				t.Errorf("another account with a key: %v", err)
			}
		})
	}
}

func TestExplicitlyOpenBrokerAdmitsEveryAccount(t *testing.T) {
	for _, isInsecure := range []bool{false, true} {
		config := withAllListeners(t, "127.0.0.1")
		config.InsecureOpen = isInsecure
		if !isInsecure {
			config.Auth = AuthAny
		}
		b := mustStart(t, config)
		b.auth.localGuard.Admit(os.Geteuid() + 1)
		wantAllAdmitted(t, tryListeners(t, b, sockets.OS))
	}
}

// The operator may have created the data directory with a generous mode.
func TestOtherAccountsCannotReadTheDataDirectory(t *testing.T) {
	dir := t.TempDir()
	b := mustStart(t, Config{Cores: 1, DataDir: dir})
	_, err := mustDial(t, b).Publish(testContext(t), "orders", []byte("secret"))
	err = errors.Join(err, b.Close(), filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := entry.Info()
		name, _ := filepath.Rel(dir, path)
		switch {
		case err != nil, name == ".", name == "tls", name == "tls/cert.pem":
		case info.Mode().Perm()&0o077 != 0:
			t.Errorf("%s has the mode %v", name, info.Mode())
		case entry.IsDir():
			return fs.SkipDir
		}
		return err
	}))
	if err != nil {
		t.Fatal(err)
	}
}
