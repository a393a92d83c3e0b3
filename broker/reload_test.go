package broker

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/netio/memnet"
)

// withSource returns *c with a ConfigSource that rereads c, as an embedding program might.
func withSource(c *Config) Config {
	read := *c
	read.Source.Read = func([]Setting) (Config, error) { return withSource(c), nil }
	for _, l := range allLimits {
		if l.Key != "" {
			read.Source.Settings = append(read.Source.Settings, Setting{Key: l.Key, Value: l.ValueText(c)})
		}
	}
	return read
}

func mustReload(t *testing.T, b *Broker, keys ...string) {
	t.Helper()
	done, err := b.Reload()
	if err != nil || !slices.EqualFunc(done.Changed, keys, func(c api.SettingChange, key string) bool { return c.Key == key }) {
		t.Fatalf("%+v, %v; want changes of %q", done, err, keys)
	}
}

func TestReloadableFieldsExist(t *testing.T) {
	for key, path := range reloadableFields {
		if !new(Config).fieldByPath(path).IsValid() {
			t.Errorf("%s is %s, which Config lacks", key, path)
		}
	}
}

func TestReloadQuotas(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testReloadQuotas)
}

func testReloadQuotas(t *testing.T) {
	config := &Config{Cores: 1}
	b, ctx := mustStart(t, withSource(config)), testContext(t)
	c := mustDial(t, b)
	if _, err := c.Publish(ctx, "orders", nil); err != nil {
		t.Fatal(err)
	}
	config.Quotas.Default.BytesPerSec = 1
	mustReload(t, b, "tenant_quota: publish-bytes")
	for ctx.Err() == nil && len(b.reporter.stats().Tenants) == 0 {
		brief, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
		c.Publish(brief, "orders", nil)
		cancel()
	}
	if ctx.Err() != nil {
		t.Fatal("the open client is not held back")
	}
	config.Quotas.Default.BytesPerSec = 0
	mustReload(t, b, "tenant_quota: publish-bytes")
	for range 20 {
		if _, err := c.Publish(ctx, "orders", nil); err != nil {
			t.Fatal(err)
		}
	}
}

// A confirmed default retention also applies to idle shards, whether they were created before or after a
// restart.
func TestReloadRetention(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testReloadRetention)
}

func testReloadRetention(t *testing.T) {
	config := &Config{Cores: 2, DataDir: t.TempDir(), Log: LogConfig{SegmentBytes: 1 << 20}}
	b := mustStart(t, *config)
	roundTrip(t, b, "old", "x")
	b.Close()
	b = mustStart(t, withSource(config))
	roundTrip(t, b, "new", "x")
	config.Log.Retention.MaxAge, config.Groups.MaxInFlight = time.Second, 7
	mustReload(t, b, "retention_seconds", "group_max_in_flight")
	ctx := testContext(t)
	confirm := func(model.Retention) model.Retention { return b.catalog.ConfiguredRetention() }
	if err := b.catalog.UpdateAcceptedRetention(ctx, confirm); err != nil {
		t.Fatal(err)
	}
	b.catalog.Streams.Each(func(s *shard.Stream) bool {
		if n := queue.LimitsOf(s.Shards()[0]).MaxInFlight; n != 7 {
			t.Errorf("%s lets groups have %d records", s.Config.Name, n)
		}
		for ; inspect.StoredBytes(s.Shards()[0]) > 0; <-time.After(20 * time.Millisecond) {
			if ctx.Err() != nil {
				t.Fatalf("%s keeps its record", s.Config.Name)
			}
		}
		return true
	})
}

func TestReloadIsAtomic(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testReloadIsAtomic)
}

func testReloadIsAtomic(t *testing.T) {
	dir := t.TempDir()
	config := &Config{Cores: 1, TLSCert: dir + "/cert", TLSKey: dir + "/key", AdminKeyFile: dir + "/admin"}
	renew := func(keyBytes int) {
		err := generateCertificate(config.TLSCert, config.TLSKey, certNamesFor("", ""), time.Now())
		if err = errors.Join(err, os.WriteFile(config.AdminKeyFile, make([]byte, keyBytes), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	renew(minSecretBytes)
	b := mustStart(t, withSource(config))
	first := string(b.CertificatePEM())

	renew(1)
	config.Limits.Connections, config.Limits.Slots = 7, 7
	if _, err := b.Reload(); err == nil || string(b.CertificatePEM()) != first ||
		b.reloader.currentLimits().Connections == 7 {
		t.Fatalf("the reload was partly applied: %v", err)
	}
	rejected := func(text string) {
		t.Helper()
		eventually(t, "a problem with "+text, func() bool {
			return slices.ContainsFunc(b.Problems(), func(p Problem) bool {
				return p.Code == health.ConfigNotApplied && strings.Contains(p.Description, text)
			})
		})
	}
	rejected("admin_key_file")
	if !strings.Contains(metricsOf(b), `felix_problem{code="config-not-applied",severity="soon"} 1`) {
		t.Error("the metrics lack the problem")
	}

	renew(minSecretBytes + 1)
	mustReload(t, b, "tls_cert", "admin_key_file", "max_client_connections")
	roundTrip(t, b, "orders", "trusts only the new certificate")
	if l := b.service.ListenerLimits(); l.Clients != 7 || b.reloader.currentLimits().Slots == 7 {
		t.Errorf("in effect: %+v of %+v", l, b.reloader.currentLimits())
	}
	rejected("pub_queue_depth needs a restart")

	config.Limits.Slots = 0
	if mustReload(t, b); len(b.reporter.currentFaults()) > 0 {
		t.Errorf("everything was applied, but faults remain: %+v", b.reporter.currentFaults())
	}
}

func TestReloadRejectsConfigThatCannotStart(t *testing.T) {
	t.Parallel()
	b := mustStart(t, Config{Source: ConfigSource{Read: func([]Setting) (Config, error) {
		return Config{
			CoreShards: 1, CoreCPUs: []int{4000}, AdminSocket: "/proc/x/y", TLSCertExport: "/proc/x/y",
			Cluster: ClusterConfig{MustJoin: true},
		}, nil
	}}})
	_, err := b.Reload()
	for _, key := range []string{"core_cpus", "admin_socket", "tls_cert_export", "must_join"} {
		if !strings.Contains(fmt.Sprint(err), key) {
			t.Errorf("%s is not named: %v", key, err)
		}
	}
}

func TestReloadAcceptsSocketInNewDataDirectory(t *testing.T) {
	t.Parallel()
	data := t.TempDir() + "/new"
	b := mustStart(t, Config{Source: ConfigSource{Read: func([]Setting) (Config, error) {
		return Config{DataDir: data, AdminSocket: data + "/s"}, nil
	}}})
	if _, err := b.Reload(); strings.Contains(fmt.Sprint(err), "cannot be created") {
		t.Error(err)
	}
}
