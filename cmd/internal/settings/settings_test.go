package settings

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/broker"
	"felix/broker/unstable"
	"felix/core/golden"
)

// load calls Load without a configuration file.
func load(environ []string, flags map[string]string) (*LoadResult, error) {
	return Load(Input{Environ: environ, Flags: flags})
}

// findValue returns the Value in s with the given key.
func findValue(t *testing.T, s *LoadResult, key string) ResolvedSetting {
	t.Helper()
	for _, v := range s.Values {
		if v.Key == key {
			return v
		}
	}
	t.Fatalf("there is no setting %s", key)
	return ResolvedSetting{}
}

func writeFile(t *testing.T, content string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "felix.yaml")
	if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}

func TestObjectStoreIsShownOnlyIfItIsValid(t *testing.T) {
	for url, want := range map[string]string{"s3://b/p": "s3://b/p", "off": "off", "s3://id:hidden@b/p": "(not shown)"} {
		s, err := load([]string{"FELIX_OBJECT_STORE=" + url}, nil)
		got := findValue(t, s, "object_store").Text
		if got != want || (err == nil) != (url == want) || strings.Contains(fmt.Sprint(err), "hidden") {
			t.Errorf("%s: got %q, %v", url, got, err)
		}
	}
}

func TestSettingsPrecedence(t *testing.T) {
	file := writeFile(t, "# where clients connect\nlisten: 127.0.0.1:7001\ndev_shards: 3\nlistener_ports: [7002, 7003]\nlisteners: 2\n")
	environ := []string{"FELIX_QUIC_BIND=127.0.0.1:7101", "FELIX_DEV_SHARDS=4", "FELIX_TLS_CERT=", "PATH=/bin"}
	flags := map[string]string{"listen": "127.0.0.1:7201"}
	tests := []struct {
		name         string
		in           Input
		listen       string
		origin       string
		devShards    int
		shardsOrigin string
	}{
		{"default", Input{}, "127.0.0.1:5000", "default", 0, "default"},
		{"file", Input{ConfigFile: file}, "127.0.0.1:7001", file + ":2", 3, file + ":3"},
		{"environment over file", Input{ConfigFile: file, Environ: environ}, "127.0.0.1:7101", "environment FELIX_QUIC_BIND", 4, "environment FELIX_DEV_SHARDS"},
		{"flag over all", Input{ConfigFile: file, Environ: environ, Flags: flags}, "127.0.0.1:7201", "flag --listen", 4, "environment FELIX_DEV_SHARDS"},
		{"file named by the environment", Input{Environ: []string{ConfigFileEnvVar + "=" + file}}, "127.0.0.1:7001", file + ":2", 3, file + ":3"},
	}
	for _, test := range tests {
		result, err := Load(test.in)
		if err != nil {
			t.Errorf("%s: %v", test.name, err)
			continue
		}
		if got := findValue(t, result, "listen"); result.Config.Listen != test.listen || got.Text != test.listen || got.Origin != test.origin {
			t.Errorf("%s: listen is %q (%+v), want %q from %q", test.name, result.Config.Listen, got, test.listen, test.origin)
		}
		if got := findValue(t, result, "dev_shards"); result.Config.DevShards != test.devShards || got.Origin != test.shardsOrigin {
			t.Errorf("%s: dev_shards is %d from %q, want %d from %q", test.name, result.Config.DevShards, got.Origin, test.devShards, test.shardsOrigin)
		}
		if len(result.Warnings) != 0 {
			t.Errorf("%s: warnings %q", test.name, result.Warnings)
		}
	}
	result, _ := Load(Input{ConfigFile: file})
	if got := result.Config.ListenerPorts; !slices.Equal(got, []uint16{7002, 7003}) {
		t.Errorf("listener_ports is %v", got)
	}
}

// Keys, flags and environment variable names are unique, and the established variable names still
// work.
func TestSettingsNames(t *testing.T) {
	seen := map[string]bool{}
	for _, s := range allSettings {
		for _, name := range append([]string{s.Key, s.FlagName()}, s.EnvVars...) {
			if seen[name] && name != s.Key {
				t.Errorf("%s: the name %s is taken", s.Key, name)
			}
			seen[name] = true
		}
		for _, name := range s.EnvVars {
			if !strings.HasPrefix(name, "FELIX_") {
				t.Errorf("%s: environment name %s", s.Key, name)
			}
		}
		if s.Help == "" || s.AllowedValues == "" {
			t.Errorf("%s: help %q, bounds %q", s.Key, s.Help, s.AllowedValues)
		}
	}
	for _, name := range []string{
		"FELIX_QUIC_BIND", "FELIX_QUIC_LISTENERS", "FELIX_CLIENT_ADVERTISE_ADDR", "FELIX_CORE_SHARDS", "FELIX_BROKER_METRICS_BIND",
		"FELIX_DURABLE_STORAGE_DIR", "FELIX_AUTH", "FELIX_TLS_CERT", "FELIX_TLS_KEY", "FELIX_TLS_CERT_EXPORT", "FELIX_TLS_REQUIRE_ALPN",
		"FELIX_MAX_CLIENT_CONNECTIONS", "FELIX_MAX_CONNECTIONS_PER_IP", "FELIX_AUTH_TIMEOUT_MS",
		"FELIX_MAX_FRAME_BYTES", "FELIX_MAX_SUBSCRIPTIONS_PER_CONN", "FELIX_SUBSCRIBER_QUEUE_CAPACITY",
		"FELIX_SUB_QUEUE_CAPACITY", "FELIX_SUB_QUEUE_POLICY", "FELIX_BROKER_PUBLISH_WINDOW",
		"FELIX_BROKER_PUBLISH_INFLIGHT_BYTES", "FELIX_BROKER_PUBLISH_CONN_INFLIGHT_BYTES", "FELIX_BROKER_PUB_QUEUE_DEPTH",
		"FELIX_EVENT_BATCH_MAX_EVENTS", "FELIX_EVENT_BATCH_MAX_BYTES", "FELIX_REPLAY_RING_MAX_BYTES", "FELIX_SHUTDOWN_DRAIN_TIMEOUT_MS",
		"FELIX_DURABLE_MAX_RECORDS_PER_READ", "FELIX_DURABLE_FSYNC_MODE", "FELIX_DURABLE_FSYNC_INTERVAL_MS", "FELIX_DURABLE_SEGMENT_BYTES",
		"FELIX_DURABLE_RETENTION_BYTES", "FELIX_DURABLE_RETENTION_SECONDS", "FELIX_STORAGE_IO_URING",
		"FELIX_GROUP_VISIBILITY_TIMEOUT_MS", "FELIX_GROUP_MAX_VISIBILITY_MS", "FELIX_GROUP_MAX_IN_FLIGHT", "FELIX_GROUP_MAX_ATTEMPTS",
	} {
		if !seen[name] {
			t.Errorf("no setting is read from %s", name)
		}
	}
}

// Each setting, given a non-default value, changes its Config field.
func TestSettingsTakeEffect(t *testing.T) {
	tests := map[string]struct {
		text string
		ok   func(c broker.Config) bool
	}{
		"listen":                     {"127.0.0.2:1", func(c broker.Config) bool { return c.Listen == "127.0.0.2:1" }},
		"listeners":                  {"2", func(c broker.Config) bool { return c.Listeners == 2 }},
		"listener_ports":             {"6001,6002", func(c broker.Config) bool { return slices.Equal(c.ListenerPorts, []uint16{6001, 6002}) }},
		"advertise":                  {"broker.example:5000", func(c broker.Config) bool { return c.Advertise == "broker.example:5000" }},
		"core_shards":                {"2", func(c broker.Config) bool { return c.CoreShards == 2 }},
		"core_cpus":                  {"8, 0-2", func(c broker.Config) bool { return slices.Equal(c.CoreCPUs, []int{8, 0, 1, 2}) }},
		"core_spin_us":               {"20", func(c broker.Config) bool { return c.CoreSpin == 20*time.Microsecond }},
		"timer_slack_us":             {"0", func(c broker.Config) bool { return c.TimerSlack == 0 }},
		"admin":                      {"off", func(c broker.Config) bool { return c.Admin == "" }},
		"admin_socket":               {"/run/felix.sock", func(c broker.Config) bool { return c.AdminSocket == "/run/felix.sock" }},
		"admin_key_file":             {"key", func(c broker.Config) bool { return c.AdminKeyFile == "key" }},
		"tls_client_ca":              {"ca.pem", func(c broker.Config) bool { return c.TLSClientCA == "ca.pem" }},
		"session_max_age_seconds":    {"0", func(c broker.Config) bool { return c.SessionMaxAge == -1 }},
		"data":                       {"/var/lib/felix", func(c broker.Config) bool { return c.DataDir == "/var/lib/felix" }},
		"memory_budget":              {"256MiB", func(c broker.Config) bool { return c.MemoryBudget == 256<<20 }},
		"auth":                       {"any", func(c broker.Config) bool { return c.Auth == broker.AuthAny }},
		"auto_create":                {"false", func(c broker.Config) bool { return c.AutoCreate == broker.Off }},
		"exchange_token_ttl_seconds": {"60", func(c broker.Config) bool { return c.TokenLifetime == time.Minute }},
		"oidc_algorithms":            {"PS256,EdDSA", func(c broker.Config) bool { return c.OIDCAlgorithms == "PS256,EdDSA" }},
		"oidc_allow_private":         {"true", func(c broker.Config) bool { return c.OIDCAllowPrivate }},
		"fsync_mode":                 {"periodic", func(c broker.Config) bool { return c.Log.FsyncMode == broker.Periodic }},
		"fsync_interval_ms": {"9", func(c broker.Config) bool {
			return c.Log.SyncInterval == 9*time.Millisecond && c.Log.FsyncMode == broker.OnCommit
		}},
		"kafka_groups": {"session_ms=900, retention_seconds=9", func(c broker.Config) bool {
			g := c.Kafka.Groups
			return g.ConsumerSessionTimeout == 900*time.Millisecond && g.OffsetRetention == 9*time.Second
		}},
		"tier_upload": {"bytes=9MiB", func(c broker.Config) bool {
			return c.ObjectStore.TierObjectBytes == 9<<20
		}},
		"http_listen":           {"127.0.0.1:9", func(c broker.Config) bool { return c.HTTPListen == "127.0.0.1:9" }},
		"proxy_protocol_from":   {"::1", func(c broker.Config) bool { return c.ProxyProtocolFrom == "::1" }},
		"backup_key_file":       {"k", func(c broker.Config) bool { return c.BackupKeyFile == "k" }},
		"kafka_sasl_mechanisms": {"PLAIN", func(c broker.Config) bool { return c.Kafka.SASLMechanisms == "PLAIN" }},

		"commit_delay_ms":                    {"9", func(c broker.Config) bool { return c.Log.CommitDelay == 9*time.Millisecond }},
		"segment_bytes":                      {"16 MiB", func(c broker.Config) bool { return c.Log.SegmentBytes == 16<<20 }},
		"purge_after":                        {"9", func(c broker.Config) bool { return c.Log.PurgeAfter == 9*time.Second }},
		"defrag_bytes_per_sec":               {"9 MiB", func(c broker.Config) bool { return c.Log.DefragBytesPerSec == 9<<20 }},
		"scrub_interval":                     {"9", func(c broker.Config) bool { return c.Log.ScrubInterval == 9*time.Second }},
		"scrub_bytes_per_sec":                {"9 MiB", func(c broker.Config) bool { return c.Log.ScrubBytesPerSec == 9<<20 }},
		"index_cache_bytes":                  {"9 MiB", func(c broker.Config) bool { return c.Log.IndexCacheBytes == 9<<20 }},
		"retention_seconds":                  {"9", func(c broker.Config) bool { return c.Log.Retention.MaxAge == 9*time.Second }},
		"retention_bytes":                    {"1 GiB", func(c broker.Config) bool { return c.Log.Retention.MaxSizeBytes == 1<<30 }},
		"storage_backend":                    {"sync", func(c broker.Config) bool { return c.Log.Backend == broker.StorageSync }},
		"dev_shards":                         {"7", func(c broker.Config) bool { return c.DevShards == 7 }},
		"tls_cert":                           {"c.pem", func(c broker.Config) bool { return c.TLSCert == "c.pem" }},
		"tls_key":                            {"k.pem", func(c broker.Config) bool { return c.TLSKey == "k.pem" }},
		"tls_cert_export":                    {"ca.pem", func(c broker.Config) bool { return c.TLSCertExport == "ca.pem" }},
		"kafka_listen":                       {"127.0.0.1:9092", func(c broker.Config) bool { return c.Kafka.Listen == "127.0.0.1:9092" }},
		"kafka_advertise":                    {"b.example", func(c broker.Config) bool { return c.Kafka.Advertise == "b.example" }},
		"kafka_tls":                          {"false", func(c broker.Config) bool { return c.Kafka.Plaintext }},
		"profiling":                          {"trace, contention", func(c broker.Config) bool { return c.FlightRecorder && c.ContentionProfiles }},
		"tenant_quota":                       {"streams=9", func(c broker.Config) bool { return c.Quotas.Shared.Streams == 9 }},
		"kafka_groups: initial_delay_ms":     {"0", func(c broker.Config) bool { return c.Kafka.Groups.InitialRebalanceDelay == -1 }},
		"kafka_groups: min_session_ms":       {"9", func(c broker.Config) bool { return c.Kafka.Groups.MinSessionTimeout == 9*time.Millisecond }},
		"kafka_groups: session_ms":           {"900", func(c broker.Config) bool { return c.Kafka.Groups.ConsumerSessionTimeout == 900*time.Millisecond }},
		"kafka_groups: retention_seconds":    {"9", func(c broker.Config) bool { return c.Kafka.Groups.OffsetRetention == 9*time.Second }},
		"kafka_namespace":                    {"acme/shop", func(c broker.Config) bool { return c.Kafka.Namespace == "acme/shop" }},
		"tls_require_alpn":                   {"true", func(c broker.Config) bool { return c.RequireALPN }},
		"max_packet_bytes":                   {"1300", func(c broker.Config) bool { return c.MaxPacketBytes == 1300 }},
		"shutdown_drain_timeout_ms":          {"1500", func(c broker.Config) bool { return c.DrainTimeout == 1500*time.Millisecond }},
		"max_client_connections":             {"0", func(c broker.Config) bool { return c.Limits.Connections == -1 }},
		"max_connections_per_ip":             {"9", func(c broker.Config) bool { return c.Limits.ConnectionsPerIP == 9 }},
		"auth_timeout_ms":                    {"0", func(c broker.Config) bool { return c.Limits.AuthTimeout == -1 }},
		"quic_idle_timeout_ms":               {"900", func(c broker.Config) bool { return c.Limits.QUICIdleTimeout == 900*time.Millisecond }},
		"max_frame_bytes":                    {"1 MiB", func(c broker.Config) bool { return c.Limits.FrameBytes == 1<<20 }},
		"max_requests_per_conn_per_sec":      {"0", func(c broker.Config) bool { return c.Limits.RequestsPerSecond == -1 }},
		"max_subscriptions_per_conn":         {"9", func(c broker.Config) bool { return c.Limits.Subscriptions == 9 }},
		"max_records_per_read":               {"9", func(c broker.Config) bool { return c.Limits.ReadRecords == 9 }},
		"subscriber_queue_capacity":          {"9", func(c broker.Config) bool { return c.Limits.SubscriberQueue == 9 }},
		"sub_queue_policy":                   {"block", func(c broker.Config) bool { return c.SubQueuePolicy == broker.Block }},
		"max_block_ms":                       {"9", func(c broker.Config) bool { return c.Delivery.MaxBlock == 9*time.Millisecond }},
		"publish_queue_wait_ms":              {"900", func(c broker.Config) bool { return c.Limits.QueueWait == 900*time.Millisecond }},
		"ack_wait_timeout_ms":                {"9000", func(c broker.Config) bool { return c.Limits.AckWait == 9*time.Second }},
		"publish_window":                     {"0", func(c broker.Config) bool { return c.Limits.PublishWindow == -1 }},
		"pub_ingress_wait":                   {"0", func(c broker.Config) bool { return c.Limits.ShedUnacked }},
		"publish_inflight_bytes":             {"32 MiB", func(c broker.Config) bool { return c.Limits.IngressBytes == 32<<20 }},
		"publish_conn_inflight_bytes":        {"17 MiB", func(c broker.Config) bool { return c.Limits.ConnectionBytes == 17<<20 }},
		"tenant_quota: publish-bytes":        {"1 MiB", func(c broker.Config) bool { return c.Quotas.Default.BytesPerSec == 1<<20 }},
		"tenant_quota: publish-records":      {"9", func(c broker.Config) bool { return c.Quotas.Default.MsgsPerSec == 9 }},
		"tenant_quota: connections":          {"9", func(c broker.Config) bool { return c.Quotas.Shared.Connections == 9 }},
		"tenant_quota: subscriptions":        {"9", func(c broker.Config) bool { return c.Quotas.Shared.Subscriptions == 9 }},
		"tenant_quota: namespaces":           {"9", func(c broker.Config) bool { return c.Quotas.Shared.Namespaces == 9 }},
		"tenant_quota: streams":              {"9", func(c broker.Config) bool { return c.Quotas.Shared.Streams == 9 }},
		"tenant_quota: shards":               {"9", func(c broker.Config) bool { return c.Quotas.Shared.Shards == 9 }},
		"tenant_quota: auto-created-streams": {"9", func(c broker.Config) bool { return c.Quotas.Shared.AutoCreatedStreams == 9 }},
		"tenant_quota: groups":               {"9", func(c broker.Config) bool { return c.Quotas.Shared.Groups == 9 }},
		"tenant_quota: keys":                 {"9", func(c broker.Config) bool { return c.Quotas.Shared.Keys == 9 }},
		"transaction_max_timeout_ms":         {"9000", func(c broker.Config) bool { return c.Transactions.MaxTimeout == 9*time.Second }},
		"tenant_quota: transactional-ids":    {"9", func(c broker.Config) bool { return c.Quotas.Shared.TransactionalIDs == 9 }},
		"tenant_quota: records-in-flight":    {"9", func(c broker.Config) bool { return c.Quotas.Shared.RecordsInFlight == 9 }},
		"tenant_quota: catalog-changes":      {"9", func(c broker.Config) bool { return c.Quotas.Shared.CatalogChangesPerSec == 9 }},
		"tenant_quota: stored-bytes":         {"9", func(c broker.Config) bool { return c.Quotas.Shared.StoredBytes == 9 }},

		"tenant_publish_burst_ms": {"9", func(c broker.Config) bool { return c.Quotas.Burst == 9*time.Millisecond }},
		"pub_queue_depth":         {"9", func(c broker.Config) bool { return c.Limits.Slots == 9 }},
		"max_stream_window":       {"1 MiB", func(c broker.Config) bool { return c.Limits.MaxStreamWindow == 1<<20 }},
		"max_conn_window":         {"2 MiB", func(c broker.Config) bool { return c.Limits.MaxConnectionWindow == 2<<20 }},
		"accept_lost_lane": {"0:9f86d081884c7d65, 1:60303ae22b998861", func(c broker.Config) bool {
			return c.Log.AcceptLostLane == "0:9f86d081884c7d65, 1:60303ae22b998861"
		}},
		"event_batch_max_events": {"9", func(c broker.Config) bool { return c.Delivery.FrameRecords == 9 }},
		"event_batch_max_bytes":  {"8 KiB", func(c broker.Config) bool { return c.Delivery.FrameBytes == 8<<10 }},
		"replay_ring_max_bytes":  {"1 MiB", func(c broker.Config) bool { return c.Delivery.RingBytes == 1<<20 }},
		"group_handover_window_ms": {"9", func(c broker.Config) bool {
			return c.Groups.HandoverWindow == 9*time.Millisecond
		}},
		"group_visibility_timeout_ms": {"9", func(c broker.Config) bool {
			return c.Groups.Visibility == 9*time.Millisecond
		}},
		"group_max_visibility_ms": {"60000", func(c broker.Config) bool { return c.Groups.MaxVisibility == time.Minute }},
		"group_max_in_flight":     {"9", func(c broker.Config) bool { return c.Groups.MaxInFlight == 9 }},
		"group_max_deferred":      {"9", func(c broker.Config) bool { return c.Groups.MaxDeferred == 9 }},
		"group_max_key_backlog":   {"9", func(c broker.Config) bool { return c.Groups.MaxKeyBacklog == 9 }},
		"group_max_per_core":      {"9", func(c broker.Config) bool { return c.Groups.MaxPerCore == 9 }},
		"group_max_attempts":      {"9", func(c broker.Config) bool { return c.Groups.MaxAttempts == 9 }},
		"group_dead_letter_bytes": {"1 MiB", func(c broker.Config) bool { return c.Groups.DeadLetterBytes == 1<<20 }},

		"join":                  {"f", func(c broker.Config) bool { return c.Cluster.Join == "f" }},
		"must_join":             {"true", func(c broker.Config) bool { return c.Cluster.MustJoin }},
		"cluster_peers":         {"a:1,b:1", func(c broker.Config) bool { return c.Cluster.Peers == "a:1,b:1" }},
		"cluster_secret_file":   {"f", func(c broker.Config) bool { return c.Cluster.SecretFile == "f" }},
		"node_name":             {"a", func(c broker.Config) bool { return c.Cluster.Name == "a" }},
		"zone":                  {"z", func(c broker.Config) bool { return c.Cluster.Zone == "z" }},
		"peer_listen":           {"10.0.0.1:9", func(c broker.Config) bool { return c.Cluster.Listen == "10.0.0.1:9" }},
		"peer_advertise":        {"a", func(c broker.Config) bool { return c.Cluster.Advertise == "a" }},
		"access_stale_max":      {"0", func(c broker.Config) bool { return c.Cluster.MaxStaleness == -1 }},
		"log_level":             {"warn", func(c broker.Config) bool { return c.LogLevel == slog.LevelWarn }},
		"repair_bytes_per_sec":  {"9 MiB", func(c broker.Config) bool { return c.Cluster.RepairBytesPerSec == 9<<20 }},
		"cleaner_memory_bytes":  {"9 MiB", func(c broker.Config) bool { return c.Log.CleanerMemoryBytes == 9<<20 }},
		"cleaner_bytes_per_sec": {"9 MiB", func(c broker.Config) bool { return c.Log.CleanerBytesPerSec == 9<<20 }},
		"move_bytes_per_sec":    {"9 MiB", func(c broker.Config) bool { return c.Log.MoveBytesPerSec == 9<<20 }},
		"balancer":              {"false", func(c broker.Config) bool { return c.DisableBalancer }},

		"object_store":                {"s3://b/p", func(c broker.Config) bool { return c.ObjectStore.URL == "s3://b/p" }},
		"backup_interval":             {"60", func(c broker.Config) bool { return c.ObjectStore.BackupInterval == time.Minute }},
		"backup_retention":            {"60", func(c broker.Config) bool { return c.ObjectStore.BackupRetention == time.Minute }},
		"object_store_sweep_interval": {"60", func(c broker.Config) bool { return c.ObjectStore.SweepInterval == time.Minute }},
		"tier_upload: bytes":          {"9 MiB", func(c broker.Config) bool { return c.ObjectStore.TierObjectBytes == 9<<20 }},
		"tier_upload: after":          {"60", func(c broker.Config) bool { return c.ObjectStore.TierUploadAfter == time.Minute }},
		"tier_cache_bytes":            {"9 MiB", func(c broker.Config) bool { return c.ObjectStore.CacheBytes == 9<<20 }},
	}
	var keys []string
	for _, s := range allSettings {
		keys = append(keys, s.Key)
		for _, entry := range entriesOf(s.Key) {
			keys = append(keys, s.Key+": "+entry.Key)
		}
	}
	defaults, err := load(nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, key := range keys {
		test, ok := tests[key]
		if !ok {
			t.Errorf("%s: no test", key)
			continue
		}
		in := Input{Flags: map[string]string{key: test.text}}
		if setting, name, isEntry := strings.Cut(key, ": "); isEntry {
			in = Input{ConfigFile: writeFile(t, fmt.Sprintf("%s:\n  %s: %s\n", setting, name, test.text))}
		}
		result, err := Load(in)
		if err != nil && !isCrossSettingError(err) {
			t.Errorf("%s=%s: %v", key, test.text, err)
		}
		if !test.ok(result.Config) {
			t.Errorf("%s=%s has no effect on its field", key, test.text)
		}
		if test.ok(defaults.Config) {
			t.Errorf("%s=%s: the test cannot fail, the default passes it", key, test.text)
		}
	}
}

// isCrossSettingError reports whether err is about a dependency between settings rather than an
// invalid value.
func isCrossSettingError(err error) bool {
	text := err.Error()
	return strings.Contains(text, "no core is pinned") || strings.Contains(text, "is not set") || strings.Contains(text, "exceeds")
}

func TestInvalidValuesAreRejected(t *testing.T) {
	for _, s := range allSettings {
		if slices.Contains([]string{"data", "tls_cert", "tls_key", "tls_cert_export", "tls_client_ca", "admin_socket",
			"admin_key_file", "backup_key_file", "join", "cluster_secret_file"}, s.Key) {
			continue // any text is a path
		}
		_, err := load([]string{s.EnvVars[0] + "=no such value!"}, nil)
		if err == nil {
			t.Errorf("%s: an invalid value was accepted", s.Key)
			continue
		}
		if text := err.Error(); !strings.Contains(text, s.Key) || !strings.Contains(text, "no such value!") ||
			!strings.Contains(text, "give") && !strings.Contains(text, "choose from") {
			t.Errorf("%s: error %q is missing the key, value or remedy", s.Key, text)
		}
	}
	tests := []struct {
		key, text string
		want      []string
	}{
		{"dev_shards", "0", []string{`dev_shards is "0" (flag --dev-shards)`, "give 1 to 1024"}},
		{"dev_shards", "1025", []string{"1 to 1024"}},
		{"max_packet_bytes", "9000", []string{"1200 to 1452"}},
		{"memory_budget", "1 KiB", []string{"give 128 MiB to"}},
		{"memory_budget", "12 QiB", []string{"give 128 MiB to"}},
		{"publish_window", "-1", []string{"1 to 65536, 0 = off"}},
		{"listener_ports", "1,1", []string{"1 is listed twice"}},
		{"core_cpus", "3-1", []string{"ascending ranges"}},
		{"core_cpus", "1-3,2", []string{"2 is listed twice"}},
		{"listener_ports", "70000", []string{"0 to 65535"}},
		{"sub_queue_policy", "catch_up", []string{"give drop_new or drop_old or block"}},
		{"auto_create", "maybe", []string{"give true, false, or a list of on_read, memory"}},
		{"balancer", "maybe", []string{"give true or false"}},
		{"tenant_quota", "streams=1, streams=2", []string{"at most once"}},
		{"tenant_quota", "streams", []string{"give streams as default, unlimited or a number from 1 to"}},
		{"tenant_quota", "keys=1TiB", []string{"give keys as"}},
		{"auth", "oidc", []string{"give tokens or any"}},
	}
	for _, test := range tests {
		_, err := load(nil, map[string]string{test.key: test.text})
		for _, want := range test.want {
			if err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s=%s: %v, want %q in it", test.key, test.text, err, want)
			}
		}
	}
}

// A single error reports the failures from all sources.
func TestLoadReportsAllErrors(t *testing.T) {
	file := writeFile(t, "dev_shards: 0\nlissten: x\ntls_cert: a.pem\n")
	_, err := Load(Input{
		ConfigFile: file, Environ: []string{"FELIX_CORE_SHARDS=many"}, Flags: map[string]string{"listen": "0.0.0.0:5000", "auth": "any"},
	})
	if err == nil {
		t.Fatal("accepted")
	}
	for _, want := range []string{
		file + `:2:1: unknown setting "lissten"; did you mean listen?`,
		`dev_shards is "0" (` + file + `:1)`,
		`core_shards is "many" (environment FELIX_CORE_SHARDS)`,
		"auth is any, and other machines can reach 0.0.0.0:5000",
		`tls_cert is "` + filepath.Join(filepath.Dir(file), "a.pem") + `", but tls_key is not set`,
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%q is missing in:\n%v", want, err)
		}
	}
}

func TestSettingsFile(t *testing.T) {
	tests := []struct {
		name, content string
		want          string // in the error; "" for none
	}{
		{"empty", "", ""},
		{"comments", "# nothing\n", ""},
		{"null", "listen:\n", "1:8: listen must be a scalar"},
		{"nested", "listen:\n  host: x\n", "2:3: listen must be a scalar"},
		{"list of lists", "core_cpus: [[1]]\n", "core_cpus must be a scalar"},
		{"twice", "dev_shards: 1\ndev_shards: 2\n", "2:1: dev_shards is set twice"},
		{"a list", "- listen\n", "1:1: expected a mapping of settings"},
		{"no yaml", "listen: [\n", "is not valid YAML (line"},
		{"a misspelt key far from all", "zzz: 1\n", `1:1: unknown setting "zzz"`},
	}
	for _, test := range tests {
		_, err := parseSettingsFile("felix.yaml", []byte(test.content))
		switch {
		case test.want == "" && err != nil:
			t.Errorf("%s: %v", test.name, err)
		case test.want != "" && (err == nil || !strings.Contains(err.Error(), test.want)):
			t.Errorf("%s: %v, want %q in it", test.name, err, test.want)
		}
	}
	_, err := Load(Input{ConfigFile: "/no/such/felix.yaml"})
	if err == nil || !strings.Contains(err.Error(), `read configuration file "/no/such/felix.yaml": no such file`) {
		t.Errorf("missing file: %v", err)
	}
}

func FuzzSettingsFile(f *testing.F) {
	f.Add([]byte("listen: 127.0.0.1:1\nlistener_ports: [1, 2]\n"))
	f.Add([]byte("a: &x [*x]\n"))
	f.Add([]byte("? [k]\n: v\n"))
	f.Add([]byte("data: &x y\ntls_cert: *x\n"))
	f.Add([]byte("publish_window: 99999999999999999999\nmax_frame_bytes: 9223372036854775807TiB\nlistener_ports: -1\n"))
	f.Add([]byte("listen: {a: b}\ndev_shards: [[1]]\n? [k]\n: v\n"))
	f.Add([]byte("listen: 127.0.0.1:1\ncore_cpus: [0, 1]\nmemory_budget: 1GiB\nauto_create: no\nauth: any" +
		"\nauth_timeout_ms: 0\n"))
	f.Fuzz(func(t *testing.T, content []byte) {
		values, _ := parseSettingsFile("f", content)
		for key, v := range values {
			for _, s := range allSettings {
				if s.Key == key {
					s.parseAndSet(&broker.Config{}, v.text)
				}
			}
		}
	})
}

func TestSettingsWarnings(t *testing.T) {
	result, err := load([]string{
		"FELIX_QUIK_BIND=x", "FELIX_AUTH_TOKEN=t", "FELIX_NAMESPACE=n", "OTHER=1", "FELIX_=",
		"FELIX_SUBSCRIBER_QUEUE_CAPACITY=4", "FELIX_SUB_QUEUE_CAPACITY=5",
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	want := []string{
		"environment variable FELIX_SUB_QUEUE_CAPACITY is ignored: another variable for the same setting takes precedence",
		"unknown environment variable FELIX_QUIK_BIND; did you mean FELIX_QUIC_BIND?",
	}
	if !slices.Equal(result.Warnings, want) {
		t.Errorf("warnings %q, want %q", result.Warnings, want)
	}
	if result.Config.Limits.SubscriberQueue != 4 {
		t.Errorf("subscriber queue %d", result.Config.Limits.SubscriberQueue)
	}
}

func TestEmptyMappingKeepsTheDefaults(t *testing.T) {
	values, err := parseSettingsFile("felixd.yaml", []byte("kafka_groups: {}\n"))
	if err != nil || len(values) != 0 {
		t.Errorf("got %v, %v", values, err)
	}
}

func TestInvalidMappingsAreRejected(t *testing.T) {
	for content, want := range map[string]string{
		"tenant_quota:\n  streams: 1\n  streams: 2\n": "at most once",
		"tenant_quota:\n  streems: 1\n":               "for each of publish-bytes",
		"tenant_quota:\n  streams: 1,000\n":           ":2:3: tenant_quota must map names to single values",
		"tenant_quota:\n  streams:\n":                 "must map names to single values",
		"tenant_quota:\n  streams: {a: 1}\n":          "must map names to single values",
		"kafka_groups: {session_ms: x}\n":             "for session_ms, give",
		"data:\n  a: b\n":                             "data must be a scalar",
	} {
		if _, err := Load(Input{ConfigFile: writeFile(t, content)}); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: %v, want %q", content, err, want)
		}
	}
}

func TestMergedSettings(t *testing.T) {
	result, err := load(nil, map[string]string{
		"tenant_quota": "publish-bytes=2MiB, streams=5k, keys=unlimited, groups=default, stored-bytes=1 GiB",
		"auto_create":  "memory, on_read", "kafka_tls": "allow_tls12", "kafka_listen": "127.0.0.1:9092",
	})
	if err != nil || len(result.Warnings) > 0 {
		t.Fatal(err, result.Warnings)
	}
	c := result.Config
	want := broker.SharedQuota{Streams: 5000, Keys: -1, Groups: 8192, StoredBytes: 1 << 30}
	if c.Quotas.Shared != want || c.Quotas.Default != (broker.Quota{BytesPerSec: 2 << 20}) {
		t.Errorf("the quotas are %+v", c.Quotas)
	}
	if c.AutoCreate != broker.On || !c.AutoCreateMemory || !c.AutoCreateOnRead ||
		c.Kafka.Plaintext || !c.Kafka.AllowTLS12 {
		t.Errorf("the options are not all enabled in %+v", c)
	}
}

func TestDidYouMean(t *testing.T) {
	keys := []string{"listen", "listeners", "listener_ports", "data"}
	for word, want := range map[string]string{
		"lisen": "listen", "listenerports": "listener_ports", "listner": "listen", "dta": "data", "qqqqqq": "", "": "",
	} {
		got := didYouMean(word, keys)
		if want == "" && got != "" || want != "" && !strings.Contains(got, want) {
			t.Errorf("%q: %q, want %q", word, got, want)
		}
	}
}

func TestDisablingAckOnCommitWarns(t *testing.T) {
	for value, warned := range map[string]bool{"0": true, "false": true, "perhaps": true, "1": false, "true": false} {
		result, err := load([]string{"FELIX_ACK_ON_COMMIT=" + value}, nil)
		if err != nil {
			t.Fatal(err)
		}
		if got := len(result.Warnings) == 1 && strings.Contains(result.Warnings[0], "is not supported"); got != warned || !warned && len(result.Warnings) > 0 {
			t.Errorf("%s: %q", value, result.Warnings)
		}
	}
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var settingsPreface = strings.ReplaceAll(`# Settings

This page lists every setting of the broker, ~felixd~. All settings are optional. [Limits](limits.md)
defines the terms *core*, *slot*, *frame* and *client stream*, and describes what happens when a limit
is reached. [Tuning](../operations/tuning/README.md) explains which settings affect performance.

## Set a value

A setting can come from three sources. A flag overrides an environment variable, which overrides the
configuration file.

| Source | Example |
|---|---|
| A flag, which is the key with dashes | ~felixd --max-frame-bytes 4MiB~ |
| The environment variable in the table below | ~FELIX_MAX_FRAME_BYTES=4MiB~ |
| A YAML file, named by ~--config~ | ~max_frame_bytes: 4MiB~ |

A size is a number of bytes, or a number with the suffix KiB, MiB, GiB or TiB. A duration is a plain
number in the unit that the table shows. A list is separated by commas. A flag that accepts true and false
needs ~=~ before its value, as in ~--auto-create=on_read,memory~. An unknown key in the file is an error, and an unknown
~FELIX_~ variable causes a warning.

The settings ~kafka_groups~, ~tenant_quota~ and ~tier_upload~ have several values. A flag or a variable gives them as
~streams=100, keys=unlimited~, and the file as a mapping:

~~~yaml
tenant_quota:
  streams: 100
  keys: unlimited
~~~

A path may begin with the tilde for the home directory. A relative path in the file starts at the file's directory, and
any other at the working directory. If a relative ~data~, including the default, does not exist, but led your last broker on the same
address to another directory, ~felixd~ names that directory and exits. Create the directory to get a new broker.

These commands help without starting a broker:

- ~felixd config example~ prints a sample file with every setting.
- ~felixd config show --effective~ prints every value and its source.
- ~felixd config check~ validates a configuration. If you give it no file or setting, it asks the
  running broker to preview a reload.

## Change a value while the broker runs

~felixd reload~, SIGHUP and ~POST /v1/reload~ each make one broker reread its configuration file,
certificates and keys. In a cluster, reload every broker. If a file is invalid or has become empty,
the broker changes nothing.

A setting that is marked "reload" takes effect immediately. Any other change needs a restart, and
until then the broker reports the [problem](problems.md) ~config-not-applied~. Lowering a limit does not
close existing connections or subscriptions, and existing subscriptions keep their queue sizes.
A shorter retention that would delete records waits for ~felix storage resume-retention~.

## All settings

| Key | Environment variable | Default | Allowed values | Applied by | Description |
|---|---|---|---|---|---|
`, "~", "`")

// docs/reference/settings.md matches the table of settings.
func TestSettingsDocumentIsCurrent(t *testing.T) {
	var b strings.Builder
	b.WriteString(settingsPreface)
	for _, s := range All() {
		by := "restart"
		if unstable.IsReloadable(s.Key) {
			by = "reload"
		}
		fmt.Fprintf(&b, "| `%s` | `%s` | %s | %s | %s | %s |\n",
			s.Key, strings.Join(s.EnvVars, "`, `"), s.Default, s.AllowedValues, by, s.Help)
	}
	const file = "../../../docs/reference/settings.md"
	golden.Check(t, file, b.String())
}

func TestFileRejectsExtraDocumentsAndInlineSecrets(t *testing.T) {
	hidden := strings.Repeat("c0ffee", 8)
	for content, want := range map[string]string{
		"---\nlog_level: info\n":                                 "<nil>",
		"log_level: info\n---\nauth: tokens\n":                   "remove that line",
		"log_level: info\n---\nauth: [":                          "remove that line",
		"tls_key: |\n  -----BEGIN PRIVATE KEY-----\n  " + hidden: "give its path",
		"admin_key_file: " + hidden:                              "give its path",
		"join: fxj_" + hidden:                                    "give its path",
	} {
		file := filepath.Join(t.TempDir(), "felix.yaml")
		if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		result, err := Load(Input{ConfigFile: file})
		if !strings.Contains(fmt.Sprint(err), want) || strings.Contains(fmt.Sprint(err, result), hidden) {
			t.Errorf("%q: %v", content, err)
		}
	}
}

func TestReloadKeepsFlagsAndRejectsABlankFile(t *testing.T) {
	const listen = "127.0.0.1:7201"
	file := writeFile(t, "dev_shards: 3\n")
	loaded, err := load([]string{ConfigFileEnvVar + "=" + file}, map[string]string{"listen": listen})
	if err != nil {
		t.Fatal(err)
	}
	source := loaded.ConfigSource()
	reload := func(content string) (broker.Config, error) {
		if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		return source.Read(source.Settings)
	}
	for content, want := range map[string]int{"dev_shards: 5\n": 5, "# Use the defaults.\n": 0} {
		if c, err := reload(content); err != nil || c.DevShards != want || c.Listen != listen {
			t.Errorf("%q: dev_shards %d, listen %s, error %v", content, c.DevShards, c.Listen, err)
		}
	}
	if _, err := reload("\n"); err == nil || !strings.Contains(err.Error(), "previously set dev_shards") {
		t.Errorf("a blank file: %v", err)
	}
}

// A description that continues in a further string literal needs a space at the boundary.
func TestDescriptionsHaveNoJoinedWords(t *testing.T) {
	source, err := os.ReadFile("settings.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, joined := range regexp.MustCompile(`\w+[.,;:]?" ?\+\s*"\w+`).FindAll(source, -1) {
		t.Errorf("a space is missing in %s", joined)
	}
}
