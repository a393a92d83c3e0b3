package settings

import (
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"felix/broker"
	"felix/broker/unstable"
)

// A Setting describes one configuration option. felixd's flags, environment variables, file keys
// and documentation are all derived from the table of Settings.
type Setting struct {
	Key           string   // key in the configuration file
	EnvVars       []string // environment variable names, in order of precedence
	Default       string   // a literal value, a description such as "one per core", or "none"
	AllowedValues string   // describes the valid values in help texts
	Help          string   // one-line description
	IsBool        bool     // the flag may be used without a value

	// isMapping means that the value has the form "name=value, ...", or is a mapping in the file.
	isMapping bool
	// setsDefaultExplicitly makes Load set Default explicitly, because the zero value of the Config
	// field has a different meaning.
	setsDefaultExplicitly bool
	// parseAndSet parses text and stores it in c. Its error describes the valid values.
	parseAndSet func(c *broker.Config, text string) error
	// formatValue returns the value in c in canonical form. It is nil except for numeric settings.
	formatValue func(c *broker.Config) string
}

// FlagName returns the name of the setting's command-line flag, which is Key with dashes for
// underscores.
func (s Setting) FlagName() string { return strings.ReplaceAll(s.Key, "_", "-") }

// DefaultValue returns Default if it is a valid value of the setting, or "" if it is "none" or a
// description.
func (s Setting) DefaultValue() string {
	if s.Default == "none" || s.parseAndSet(new(broker.Config), s.Default) != nil {
		return ""
	}
	return s.Default
}

// DefaultYAML is like DefaultValue for the configuration file.
func (s Setting) DefaultYAML() string {
	if text := s.DefaultValue(); text != "" && s.isMapping {
		return "{" + strings.ReplaceAll(text, "=", ": ") + "}"
	}
	return s.DefaultValue()
}

// customEnvVarsByKey lists, by setting key, the environment variable names that differ from the
// usual FELIX_ followed by the upper-case key.
var customEnvVarsByKey = map[string][]string{
	"listen":                      {"FELIX_QUIC_BIND"},
	"listeners":                   {"FELIX_QUIC_LISTENERS"},
	"advertise":                   {"FELIX_CLIENT_ADVERTISE_ADDR"},
	"node_name":                   {"FELIX_NODE_ID"},
	"zone":                        {"FELIX_NODE_ZONE"},
	"peer_advertise":              {"FELIX_NODE_ADVERTISE_ADDR"},
	"admin":                       {"FELIX_BROKER_METRICS_BIND"},
	"data":                        {"FELIX_DURABLE_STORAGE_DIR"},
	"fsync_mode":                  {"FELIX_DURABLE_FSYNC_MODE"},
	"fsync_interval_ms":           {"FELIX_DURABLE_FSYNC_INTERVAL_MS"},
	"segment_bytes":               {"FELIX_DURABLE_SEGMENT_BYTES"},
	"retention_seconds":           {"FELIX_DURABLE_RETENTION_SECONDS"},
	"retention_bytes":             {"FELIX_DURABLE_RETENTION_BYTES"},
	"storage_backend":             {"FELIX_STORAGE_IO_URING"},
	"max_records_per_read":        {"FELIX_DURABLE_MAX_RECORDS_PER_READ"},
	"subscriber_queue_capacity":   {"FELIX_SUBSCRIBER_QUEUE_CAPACITY", "FELIX_SUB_QUEUE_CAPACITY"},
	"publish_window":              {"FELIX_BROKER_PUBLISH_WINDOW"},
	"publish_inflight_bytes":      {"FELIX_BROKER_PUBLISH_INFLIGHT_BYTES"},
	"publish_conn_inflight_bytes": {"FELIX_BROKER_PUBLISH_CONN_INFLIGHT_BYTES"},
	"pub_queue_depth":             {"FELIX_BROKER_PUB_QUEUE_DEPTH"},
	"max_stream_window":           {"FELIX_BROKER_PUB_STREAM_RECV_WINDOW"},
	"max_conn_window":             {"FELIX_BROKER_PUB_CONN_RECV_WINDOW"},
}

// All returns the settings, in the order in which they are documented.
func All() []Setting { return slices.Clone(allSettings) }

var allSettings = buildSettings()

// buildSettings returns the table of settings. The numeric settings come from broker/limits.go. Those that the table
// does not list at a specific position are appended at its end.
func buildSettings() []Setting {
	numbers := map[string]Setting{}
	for _, s := range unstable.NumericSettings {
		if !strings.Contains(s.Key, ": ") {
			numbers[s.Key] = numericSetting(s)
		}
	}
	number := func(key string) Setting {
		s := numbers[key]
		delete(numbers, key)
		return s
	}
	slack := number("timer_slack_us")
	slack.Default = "200"
	slack.setsDefaultExplicitly = true
	segment := number("segment_bytes")
	// otherwise a broker without a data directory would use smaller segments
	segment.setsDefaultExplicitly = true

	rows := []Setting{
		stringSetting("listen", "127.0.0.1:5000", "IP:port",
			"address on which clients connect over UDP and TCP; port 0 selects a free port",
			func(c *broker.Config) *string { return &c.Listen }),
		number("listeners"),
		{Key: "listener_ports", Default: "listen + 1, + 2, ...", AllowedValues: "0 to 65535 each",
			Help: "port of each core that has its own port (see listeners); by default, the ports after the " +
				"listen port",
			parseAndSet: numberListSetter(0, 65535, func(c *broker.Config) *[]uint16 { return &c.ListenerPorts })},
		stringSetting("advertise", "", "host or host:port",
			"address that the broker tells clients to use; if listen is a wildcard address, clients "+
				"learn the per-core ports only if this is set",
			func(c *broker.Config) *string { return &c.Advertise }),
		stringSetting("kafka_listen", "", "IP:port",
			"TCP address on which Kafka clients connect, usually with port 9092; if unset, there is no Kafka listener",
			func(c *broker.Config) *string { return &c.Kafka.Listen }),
		stringSetting("kafka_advertise", "", "host or host:port",
			"address that the broker tells Kafka clients to use; taken from kafka_listen, advertise or the "+
				"host name if unset",
			func(c *broker.Config) *string { return &c.Kafka.Advertise }),
		switchSetting("kafka_tls", true,
			"use TLS 1.3 on the Kafka listener; allow_tls12 also accepts TLS 1.2 with ECDHE and AES-GCM or "+
				"ChaCha20-Poly1305; false is allowed only if kafka_listen is a loopback address",
			func(c *broker.Config, on bool) { c.Kafka.Plaintext = !on },
			switchOption{"allow_tls12", func(c *broker.Config) { c.Kafka.AllowTLS12 = true }}),
		stringSetting("kafka_namespace", "default/default", "tenant/namespace",
			"namespace of the Kafka clients that do not name one when they authenticate",
			func(c *broker.Config) *string { return &c.Kafka.Namespace }),
		stringSetting("kafka_sasl_mechanisms", "OAUTHBEARER, PLAIN, SCRAM-SHA-256, SCRAM-SHA-512", "list",
			"SASL mechanisms that the Kafka listener accepts",
			func(c *broker.Config) *string { return &c.Kafka.SASLMechanisms }),
		mappingSetting("kafka_groups"),
		stringSetting("http_listen", "", "IP:port",
			"address that serves records, work queues and caches over HTTP, without administration; it uses TLS "+
				"unless it is a loopback address",
			func(c *broker.Config) *string { return &c.HTTPListen }),
		stringSetting("proxy_protocol_from", "", "IP or CIDR, ...",
			"load balancers whose TCP connections to listen, kafka_listen and http_listen must use the PROXY protocol",
			func(c *broker.Config) *string { return &c.ProxyProtocolFrom }),
		stringSetting("object_store", "", "URL or off",
			"bucket for the continuous backup and tiered streams: s3://BUCKET/PREFIX, "+
				"azblob://CONTAINER/PREFIX?account=NAME or file:///DIRECTORY; credentials come from the environment",
			func(c *broker.Config) *string { return &c.ObjectStore.URL }),
		mappingSetting("tier_upload"),
		stringSetting("backup_key_file", "", "file, or off",
			"file with a key that encrypts the passwords of users in backups, or off to omit them; "+
				"required once users and backups exist",
			func(c *broker.Config) *string { return &c.BackupKeyFile }),
		number("core_shards"),
		{Key: "core_cpus", Default: "all allowed CPUs", AllowedValues: "0 to 4095 each",
			Help:        "CPUs to which the cores are pinned, in order, such as 0-3,8",
			parseAndSet: setCoreCPUs},
		number("core_spin_us"),
		slack,
		{Key: "profiling", Default: "none", AllowedValues: "none, or a list of contention, trace",
			Help: "diagnostics that cost some CPU: contention records the mutex and block profiles of pprof, and " +
				"trace makes a stall report cover the 10 s before the stall instead of the 2 s after it",
			parseAndSet: setProfiling},
		stringSetting("admin", "127.0.0.1:8080", "IP:port, or off",
			"address of the HTTP API, web console, health checks, metrics and pprof; it uses TLS "+
				"unless it is a loopback address",
			func(c *broker.Config) *string { return &c.Admin }),
		stringSetting("admin_socket", "", "path",
			"Unix socket that serves the admin API to the broker's user and root; admin.sock in the data directory if unset",
			func(c *broker.Config) *string { return &c.AdminSocket }),
		stringSetting("admin_key_file", "", "file",
			"file with a key that grants all permissions, for deployments where the admin socket is inaccessible",
			func(c *broker.Config) *string { return &c.AdminKeyFile }),
		stringSetting("data", "./felix-data", "directory",
			"data directory for the log, the catalog, the node identity and the development certificate",
			func(c *broker.Config) *string { return &c.DataDir }),
		number("memory_budget"),
		enumSetting("log_level", "info", "minimum level of log messages",
			func(c *broker.Config) *slog.Level { return &c.LogLevel },
			newEnumOption("debug", slog.LevelDebug), newEnumOption("info", slog.LevelInfo),
			newEnumOption("warn", slog.LevelWarn), newEnumOption("error", slog.LevelError)),
		stringSetting("join", "", "file",
			"file with a token from `felix cluster invite`; ignored after the broker has joined",
			func(c *broker.Config) *string { return &c.Cluster.Join }),
		stringSetting("cluster_peers", "", "host:port, ...",
			"peer addresses of the brokers that bootstrap a cluster, including this broker; "+
				"later used to find brokers whose address has changed",
			func(c *broker.Config) *string { return &c.Cluster.Peers }),
		stringSetting("cluster_secret_file", "", "file",
			"file with the shared secret that authenticates the brokers in cluster_peers",
			func(c *broker.Config) *string { return &c.Cluster.SecretFile }),
		boolSetting("must_join", false,
			"never run standalone or bootstrap a cluster; use it for a broker that has lost its disk",
			func(c *broker.Config, on bool) { c.Cluster.MustJoin = on }),
		stringSetting("node_name", "", "host name syntax",
			"name of this broker in a cluster; felix-RANDOM if unset",
			func(c *broker.Config) *string { return &c.Cluster.Name }),
		stringSetting("zone", "", "text",
			"failure domain of this broker; a lane's replicas are spread evenly over the zones",
			func(c *broker.Config) *string { return &c.Cluster.Zone }),
		stringSetting("peer_listen", "", "IP:port",
			"TCP address for other brokers, opened only in a cluster; the listen port + 100 if unset",
			func(c *broker.Config) *string { return &c.Cluster.Listen }),
		stringSetting("peer_advertise", "", "host or host:port",
			"address advertised to other brokers; taken from peer_listen, advertise or the host name if unset",
			func(c *broker.Config) *string { return &c.Cluster.Advertise }),
		enumSetting("auth", "tokens, but on loopback the broker's user and root need none until an identity exists",
			"tokens authenticates clients by API key, token or certificate and enforces their "+
				"permissions; any gives every client of every account all permissions until an identity exists",
			func(c *broker.Config) *broker.AuthMode { return &c.Auth },
			newEnumOption("tokens", broker.AuthTokens), newEnumOption("any", broker.AuthAny)),
		number("session_max_age_seconds"),
		number("exchange_token_ttl_seconds"),
		stringSetting("oidc_algorithms", "RS256,ES256", "RS*, PS*, ES*, EdDSA",
			"signature algorithms accepted in identity provider tokens",
			func(c *broker.Config) *string { return &c.OIDCAlgorithms }),
		boolSetting("oidc_allow_private", false,
			"allow identity providers at private network addresses; a tenant administrator can then "+
				"make the broker send requests into that network",
			func(c *broker.Config, on bool) { c.OIDCAllowPrivate = on }),
		switchSetting("auto_create", true,
			"create a missing stream on the first publish and a missing cache on first use, up to 1,024 in total, "+
				"and let clients create and delete streams; on_read also creates a stream when a client subscribes, "+
				"consumes or sends a request; memory makes these streams in-memory instead of durable",
			func(c *broker.Config, on bool) {
				c.AutoCreate = broker.Off
				if on {
					c.AutoCreate = broker.On
				}
			},
			switchOption{"on_read", func(c *broker.Config) { c.AutoCreateOnRead = true }},
			switchOption{"memory", func(c *broker.Config) { c.AutoCreateMemory = true }}),
		number("dev_shards"),
		boolSetting("balancer", true,
			"move shards between lanes to even out streams, stored bytes and traffic, and to empty retiring lanes",
			func(c *broker.Config, on bool) { c.DisableBalancer = !on }),
		enumSetting("fsync_mode", "on_commit",
			"default durability of streams on a standalone broker: on_commit syncs before the ack, "+
				"periodic syncs after fsync_interval_ms, and none leaves it to the operating system; a "+
				"cluster always waits until a quorum has synced",
			func(c *broker.Config) *broker.FsyncMode { return &c.Log.FsyncMode },
			newEnumOption("on_commit", broker.OnCommit), newEnumOption("periodic", broker.Periodic),
			newEnumOption("none", broker.NoSync)),
		number("fsync_interval_ms"),
		number("commit_delay_ms"),
		segment,
		number("purge_after"),
		number("defrag_bytes_per_sec"),
		number("scrub_interval"),
		number("scrub_bytes_per_sec"),
		number("index_cache_bytes"),
		number("retention_seconds"),
		number("retention_bytes"),
		enumSetting("storage_backend", "auto", "I/O backend of the log; 1 is an alias for io_uring, and 0 for sync",
			func(c *broker.Config) *broker.StorageBackend { return &c.Log.Backend },
			newEnumOption("auto", broker.StorageAuto), newEnumOption("sync", broker.StorageSync),
			newEnumOption("io_uring", broker.StorageURing),
			newEnumOption("1", broker.StorageURing), newEnumOption("0", broker.StorageSync)),
		{Key: "accept_lost_lane", Default: "none", AllowedValues: "lane:log, ...",
			Help: "start without the records of these lost lanes; copy the value from the startup error, " +
				"which is valid for that loss only",
			parseAndSet: func(c *broker.Config, value string) error {
				if !lostLanesPattern.MatchString(value) {
					return errors.New("give the value from the startup error, such as 0:9f86d081884c7d65")
				}
				c.Log.AcceptLostLane = value
				return nil
			}},
		stringSetting("tls_cert", "", "PEM file",
			"server certificate chain; if unset, a development certificate is generated in the data directory",
			func(c *broker.Config) *string { return &c.TLSCert }),
		stringSetting("tls_key", "", "PEM file", "private key for tls_cert",
			func(c *broker.Config) *string { return &c.TLSKey }),
		stringSetting("tls_client_ca", "", "PEM file",
			"CAs that sign client certificates; a client with such a certificate needs no token",
			func(c *broker.Config) *string { return &c.TLSClientCA }),
		stringSetting("tls_cert_export", "", "file", "path to which the development certificate is written for clients",
			func(c *broker.Config) *string { return &c.TLSCertExport }),
		boolSetting("tls_require_alpn", false, "reject clients that do not name an application protocol (ALPN) in the TLS handshake",
			func(c *broker.Config, on bool) { c.RequireALPN = on }),
		enumSetting("sub_queue_policy", "drop_new", "default policy of in-memory streams for a full subscriber queue",
			func(c *broker.Config) *broker.OverflowPolicy { return &c.SubQueuePolicy },
			newEnumOption("drop_new", broker.DropNew), newEnumOption("drop_old", broker.DropOld),
			newEnumOption("block", broker.Block)),
		boolSetting("pub_ingress_wait", true,
			"if true, a publish without an ack waits when slots, memory or quota are exhausted; if "+
				"false, it is dropped and counted",
			func(c *broker.Config, on bool) { c.Limits.ShedUnacked = !on }),
		tenantQuotaSetting(),
	}
	for _, n := range unstable.NumericSettings {
		if s, isLeft := numbers[n.Key]; isLeft {
			rows = append(rows, s)
		}
	}
	for i := range rows {
		s := &rows[i]
		s.EnvVars = customEnvVarsByKey[s.Key]
		if s.EnvVars == nil {
			s.EnvVars = []string{"FELIX_" + strings.ToUpper(s.Key)}
		}
	}
	return rows
}

// numericSetting converts a row of broker/limits.go.
func numericSetting(n unstable.NumericSetting) Setting {
	return Setting{
		Key: n.Key, Default: n.Default, AllowedValues: n.Range, Help: n.Description,
		parseAndSet: func(c *broker.Config, text string) error { return n.Set(c, text) },
		formatValue: func(c *broker.Config) string { return n.Format(c) },
	}
}

// lostLanesPattern matches the value of accept_lost_lane: comma-separated pairs of a lane number
// and a hexadecimal log ID.
var lostLanesPattern = regexp.MustCompile(`^([0-9]+:[0-9a-f]{16}(, *|$))+$`)

// stringSetting returns a Setting that stores any string in field. For the admin setting, "off"
// means the empty string, because an empty environment variable counts as unset.
func stringSetting(key, defaultValue, allowed, help string, field func(*broker.Config) *string) Setting {
	s := Setting{Key: key, Default: defaultValue, AllowedValues: allowed, Help: help, setsDefaultExplicitly: defaultValue != ""}
	if defaultValue == "" {
		s.Default = "none"
	}
	s.parseAndSet = func(c *broker.Config, value string) error {
		if value == "off" && key == "admin" {
			value = ""
		}
		*field(c) = value
		return nil
	}
	return s
}

// numberListSetter returns a function that parses a comma-separated list of numbers and ranges, such
// as "0-3,8", and stores it in a Config field. Each number must be between low and high inclusive,
// and only 0 may appear more than once.
func numberListSetter[T int | uint16](low, high int, field func(*broker.Config) *[]T) func(*broker.Config, string) error {
	return func(c *broker.Config, value string) error {
		var numbers []T
		listed := map[int]bool{}
		for word := range strings.SplitSeq(value, ",") {
			firstText, lastText, isRange := strings.Cut(word, "-")
			if !isRange {
				lastText = firstText
			}
			first, firstErr := strconv.Atoi(strings.TrimSpace(firstText))
			last, lastErr := strconv.Atoi(strings.TrimSpace(lastText))
			if firstErr != nil || lastErr != nil || first < low || last > high || first > last {
				return fmt.Errorf("give comma-separated numbers or ascending ranges from %d to %d", low, high)
			}
			for n := first; n <= last; n++ {
				if n != 0 && listed[n] {
					return fmt.Errorf("%d is listed twice; give each number once", n)
				}
				listed[n] = true
				numbers = append(numbers, T(n))
			}
		}
		*field(c) = numbers
		return nil
	}
}

var setCoreCPUs = numberListSetter(0, 4095, func(c *broker.Config) *[]int { return &c.CoreCPUs })

// ParseCPUList parses a list in the format of core_cpus, such as 0-3,8, and keeps its order.
func ParseCPUList(list string) ([]int, error) {
	var c broker.Config
	err := setCoreCPUs(&c, list)
	return c.CoreCPUs, err
}

// boolSetting returns a Setting that accepts true/false, 1/0, yes/no or on/off, and passes the
// result to apply.
func boolSetting(key string, defaultValue bool, help string, apply func(c *broker.Config, on bool)) Setting {
	return Setting{Key: key, Default: strconv.FormatBool(defaultValue), AllowedValues: "true, false", Help: help, IsBool: true,
		parseAndSet: func(c *broker.Config, value string) error {
			on, err := parseBool(value)
			if err == nil {
				apply(c, on)
			}
			return err
		}}
}

// A switchOption is a word in the value of a setting that turns on one feature.
type switchOption struct {
	name string
	set  func(c *broker.Config)
}

// enableOptions enables the options in a comma-separated list. It returns false if the list has an unknown word.
func enableOptions(c *broker.Config, list string, options ...switchOption) bool {
	for word := range strings.SplitSeq(list, ",") {
		i := slices.IndexFunc(options, func(o switchOption) bool { return o.name == strings.TrimSpace(word) })
		if i < 0 {
			return false
		}
		options[i].set(c)
	}
	return true
}

func setProfiling(c *broker.Config, value string) error {
	contention := switchOption{"contention", func(c *broker.Config) { c.ContentionProfiles = true }}
	trace := switchOption{"trace", func(c *broker.Config) { c.FlightRecorder = true }}
	if value != "none" && !enableOptions(c, value, contention, trace) {
		return errors.New("give none, or a list of contention, trace")
	}
	return nil
}

// switchSetting is like boolSetting, but also accepts a list of options, which implies true.
func switchSetting(
	key string, defaultValue bool, help string, apply func(c *broker.Config, on bool), options ...switchOption,
) Setting {
	s := boolSetting(key, defaultValue, help, apply)
	var names []string
	for _, o := range options {
		names = append(names, o.name)
	}
	s.AllowedValues += ", or a list of " + strings.Join(names, ", ")
	s.parseAndSet = func(c *broker.Config, value string) error {
		on, err := parseBool(value)
		if err != nil && !enableOptions(c, value, options...) {
			return errors.New("give " + s.AllowedValues)
		}
		apply(c, on || err != nil)
		return nil
	}
	return s
}

func parseBool(value string) (bool, error) {
	switch strings.ToLower(value) {
	case "true", "1", "yes", "on":
		return true, nil
	case "false", "0", "no", "off":
		return false, nil
	}
	return false, errors.New("give true or false")
}

// An enumOption pairs the name of an option with the value that it selects.
type enumOption[T any] struct {
	name  string
	value T
}

func newEnumOption[T any](text string, value T) enumOption[T] { return enumOption[T]{text, value} }

// enumSetting returns a Setting that accepts one of the given options and stores its value in
// field.
func enumSetting[T any](
	key, defaultValue, help string, field func(*broker.Config) *T, options ...enumOption[T],
) Setting {
	var texts []string
	for _, w := range options {
		texts = append(texts, w.name)
	}
	return Setting{Key: key, Default: defaultValue, AllowedValues: strings.Join(texts, ", "), Help: help,
		parseAndSet: func(c *broker.Config, value string) error {
			for _, w := range options {
				if w.name == value {
					*field(c) = w.value
					return nil
				}
			}
			return errors.New("give " + strings.Join(texts, " or "))
		}}
}
