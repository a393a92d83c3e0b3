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
)

// Setting is one row of the table that felixd's flags, environment, configuration file and documents come from.
type Setting struct {
	Key           string   // in the file; the flag is the key with dashes
	Env           []string // environment names, the first is the one to use
	Default       string   // as one would write it, or in words; "none" where there is none
	AllowedValues string   // of the value, for people
	Help          string   // one line
	IsBool        bool     // a switch: its flag needs no value

	applyDefault bool                                      // Default is set where nothing is given: the zero value of the field means another
	set          func(c *broker.Config, text string) error // an error says what to give instead
	format       func(c *broker.Config) string             // of a number: its one spelling
}

// FlagName is the name of the command line flag.
func (s Setting) FlagName() string { return strings.ReplaceAll(s.Key, "_", "-") }

// DefaultValue is Default where that can be given as a value, and else "".
func (s Setting) DefaultValue() string {
	if s.Default == "none" || s.set(new(broker.Config), s.Default) != nil {
		return ""
	}
	return s.Default
}

// envOverrides are the environment names that do not follow from the key.
var envOverrides = map[string][]string{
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

// All returns the table, in the order of the documents.
func All() []Setting { return slices.Clone(allSettings) }

var allSettings = buildSettings()

func buildSettings() []Setting {
	numbers := map[string]Setting{}
	var keys []string
	for _, l := range broker.AllLimits() {
		if l.Key != "" {
			numbers[l.Key] = Setting{
				Key: l.Key, Default: l.DefaultText(), AllowedValues: l.RangeText(), Help: l.Description, set: l.Set, format: l.ValueText,
			}
			keys = append(keys, l.Key)
		}
	}
	number := func(key string) Setting {
		s := numbers[key]
		delete(numbers, key)
		return s
	}
	slack := number("timer_slack_us")
	slack.Default, slack.applyDefault = "200", true
	segment := number("segment_bytes")
	segment.applyDefault = true // a broker without a data directory would take smaller ones

	rows := []Setting{
		stringSetting("listen", "127.0.0.1:5000", "IP:port", "address of the shared port, UDP and TCP; port 0 takes a free one",
			func(c *broker.Config) *string { return &c.Listen }),
		number("listeners"),
		{Key: "listener_ports", Default: "listen + 1, + 2, ...", AllowedValues: "0 to 65535 each",
			Help: "own ports of the listening cores, one for each",
			set:  listSetter(0, 65535, func(c *broker.Config) *[]uint16 { return &c.ListenerPorts })},
		stringSetting("advertise", "", "host or host:port",
			"address that clients are told; needed to announce own ports on an unspecified listen address",
			func(c *broker.Config) *string { return &c.Advertise }),
		number("core_shards"),
		{Key: "core_cpus", Default: "every CPU allowed", AllowedValues: "0 to 4095 each", Help: "CPUs for pinned cores, in order",
			set: listSetter(0, 4095, func(c *broker.Config) *[]int { return &c.CoreCPUs })},
		number("core_spin_us"),
		slack,
		boolSetting("flight_recorder", false,
			"traces all the time, which costs CPU, to keep the 10 s before a stall instead of the 2 s after it",
			func(c *broker.Config, on bool) { c.FlightRecorder = on }),
		stringSetting("admin", "127.0.0.1:8080", "IP:port, or off", "address of the HTTP listener for health, metrics, pprof and REST",
			func(c *broker.Config) *string { return &c.Admin }),
		stringSetting("admin_socket", "", "path",
			"unix socket with the same API, for the owner of the process only; without it admin.sock in data",
			func(c *broker.Config) *string { return &c.AdminSocket }),
		stringSetting("admin_key_file", "", "file",
			"holds a key for the admin listener and for clients that may do everything, where nobody reaches the socket",
			func(c *broker.Config) *string { return &c.AdminKeyFile }),
		stringSetting("data", "./felix-data", "directory", "node identity, development certificate, catalog and log",
			func(c *broker.Config) *string { return &c.DataDir }),
		number("memory_budget"),
		enumSetting("log_level", "info", "the lowest level that is logged",
			func(c *broker.Config) *slog.Level { return &c.LogLevel },
			enumValue[slog.Level]{"debug", slog.LevelDebug}, enumValue[slog.Level]{"info", slog.LevelInfo},
			enumValue[slog.Level]{"warn", slog.LevelWarn}, enumValue[slog.Level]{"error", slog.LevelError}),
		stringSetting("join", "", "file", "holds the token of `felix cluster invite`; not looked at once the broker has joined",
			func(c *broker.Config) *string { return &c.Cluster.Join }),
		stringSetting("cluster_peers", "", "host:port, ...",
			"peer ports of the brokers that form a cluster, this one's too; later where it looks for those that have moved",
			func(c *broker.Config) *string { return &c.Cluster.Peers }),
		stringSetting("cluster_secret_file", "", "file", "holds the secret that lets the brokers of cluster_peers in",
			func(c *broker.Config) *string { return &c.Cluster.SecretFile }),
		boolSetting("must_join", false, "the broker neither runs alone nor founds a cluster; for one that has lost its disk",
			func(c *broker.Config, on bool) { c.Cluster.MustJoin = on }),
		stringSetting("node_name", "", "as a host name", "of this broker in a cluster; without it felix- and eight digits",
			func(c *broker.Config) *string { return &c.Cluster.Name }),
		stringSetting("zone", "", "text", "what can fail as a whole; the copies of a lane are in three where there are three",
			func(c *broker.Config) *string { return &c.Cluster.Zone }),
		stringSetting("peer_listen", "", "IP:port", "TCP port for other brokers, opened in a cluster only; without it listen + 100",
			func(c *broker.Config) *string { return &c.Cluster.Listen }),
		stringSetting("peer_advertise", "", "host or host:port",
			"address that other brokers are told; without it that of peer_listen, of advertise, or the host name",
			func(c *broker.Config) *string { return &c.Cluster.Advertise }),
		enumSetting("auth", "tokens, on loopback any until there is an identity",
			"tokens = API keys, tokens and certificates have the rights that they were given; "+
				"any = whoever comes may do everything",
			func(c *broker.Config) *broker.AuthMode { return &c.Auth },
			enumValue[broker.AuthMode]{"tokens", broker.AuthTokens}, enumValue[broker.AuthMode]{"any", broker.AuthAny}),
		number("session_max_age_seconds"),
		number("exchange_token_ttl_seconds"),
		stringSetting("oidc_algorithms", "RS256,ES256", "RS*, PS*, ES*, EdDSA", "what identity providers may sign their tokens with",
			func(c *broker.Config) *string { return &c.OIDCAlgorithms }),
		boolSetting("oidc_allow_private", false, "lets identity providers have private addresses, which tenants can then probe",
			func(c *broker.Config, on bool) { c.OIDCAllowPrivate = on }),
		boolSetting("auto_create", true, "first use of a name creates tenant, namespace and stream, at most 1,024 streams; clients may create and delete streams",
			func(c *broker.Config, on bool) {
				if c.AutoCreate = broker.Off; on {
					c.AutoCreate = broker.On
				}
			}),
		boolSetting("auto_create_memory", false, "makes streams of first use in memory instead of durable",
			func(c *broker.Config, on bool) { c.AutoCreateMemory = on }),
		number("dev_shards"),
		enumSetting("fsync_mode", "on_commit",
			"what a durable record waits for where its stream names nothing: the disk, or the write with a sync later, or the write",
			func(c *broker.Config) *broker.FsyncMode { return &c.Log.FsyncMode },
			enumValue[broker.FsyncMode]{"on_commit", broker.OnCommit}, enumValue[broker.FsyncMode]{"periodic", broker.Periodic},
			enumValue[broker.FsyncMode]{"none", broker.NoSync}),
		number("fsync_interval_ms"),
		segment,
		number("retention_seconds"),
		number("retention_bytes"),
		enumSetting("storage_backend", "auto", "how groups of records are written; 1 and 0 stand for io_uring and sync",
			func(c *broker.Config) *broker.StorageBackend { return &c.Log.Backend },
			enumValue[broker.StorageBackend]{"auto", broker.StorageAuto}, enumValue[broker.StorageBackend]{"sync", broker.StorageSync},
			enumValue[broker.StorageBackend]{"io_uring", broker.StorageURing}, enumValue[broker.StorageBackend]{"1", broker.StorageURing},
			enumValue[broker.StorageBackend]{"0", broker.StorageSync}),
		{Key: "accept_lost_lane", Default: "none", AllowedValues: "lane:log, ...",
			Help: "names lanes that are lost, as the refused start has printed them, and goes on without their records; good for one loss each",
			set: func(c *broker.Config, value string) error {
				if !lostLanesPattern.MatchString(value) {
					return errors.New("give what the refused start has printed, such as 0:9f86d081884c7d65")
				}
				c.Log.AcceptLostLane = value
				return nil
			}},
		stringSetting("tls_cert", "", "PEM file", "certificate chain; without it a development certificate is made and kept in data",
			func(c *broker.Config) *string { return &c.TLSCert }),
		stringSetting("tls_key", "", "PEM file", "key of tls_cert", func(c *broker.Config) *string { return &c.TLSKey }),
		stringSetting("tls_client_ca", "", "PEM file",
			"who signs the certificates of clients; one that shows such a certificate needs no token",
			func(c *broker.Config) *string { return &c.TLSClientCA }),
		stringSetting("tls_cert_export", "", "file", "where to write the development certificate for clients",
			func(c *broker.Config) *string { return &c.TLSCertExport }),
		boolSetting("tls_require_alpn", false, "refuses clients that offer no ALPN",
			func(c *broker.Config, on bool) { c.RequireALPN = on }),
		enumSetting("sub_queue_policy", "drop_new", "rule for a full subscriber queue of in-memory streams that name none",
			func(c *broker.Config) *broker.OverflowPolicy { return &c.SubQueuePolicy },
			enumValue[broker.OverflowPolicy]{"drop_new", broker.DropNew}, enumValue[broker.OverflowPolicy]{"drop_old", broker.DropOld}, enumValue[broker.OverflowPolicy]{"block", broker.Block}),
		boolSetting("pub_ingress_wait", true,
			"publishes without ack wait for a slot, for bytes and for quota; false drops them at once, counted by tenant and stream",
			func(c *broker.Config, on bool) { c.Limits.ShedUnacked = !on }),
		{Key: "tenant_publish_quotas", Default: "none", AllowedValues: "tenant=bytes/records, ...",
			Help: "quotas of single tenants in place of the two for each; what PUT /v1/tenants/T/quota has set goes before them",
			set:  setQuotas},
	}
	for _, key := range keys {
		if _, left := numbers[key]; left {
			rows = append(rows, number(key))
		}
	}
	for i := range rows {
		s := &rows[i]
		if s.Env = envOverrides[s.Key]; s.Env == nil {
			s.Env = []string{"FELIX_" + strings.ToUpper(s.Key)}
		}
	}
	return rows
}

var lostLanesPattern = regexp.MustCompile(`^([0-9]+:[0-9a-f]{16}(, *|$))+$`)

// stringSetting is any string. Off stands for the empty one, which environment variables cannot say.
func stringSetting(key, defaultValue, allowed, help string, field func(*broker.Config) *string) Setting {
	s := Setting{Key: key, Default: defaultValue, AllowedValues: allowed, Help: help, applyDefault: defaultValue != ""}
	if defaultValue == "" {
		s.Default = "none"
	}
	s.set = func(c *broker.Config, value string) error {
		if value == "off" && key == "admin" {
			value = ""
		}
		*field(c) = value
		return nil
	}
	return s
}

// listSetter reads comma-separated numbers from low to high, each at most once.
func listSetter[T int | uint16](low, high int, field func(*broker.Config) *[]T) func(*broker.Config, string) error {
	return func(c *broker.Config, value string) error {
		var numbers []T
		for word := range strings.SplitSeq(value, ",") {
			n, err := strconv.Atoi(strings.TrimSpace(word))
			if err != nil || n < low || n > high {
				return fmt.Errorf("give numbers from %d to %d with commas between them", low, high)
			}
			if n != 0 && slices.Contains(numbers, T(n)) {
				return fmt.Errorf("%d is there twice; give each number once", n)
			}
			numbers = append(numbers, T(n))
		}
		*field(c) = numbers
		return nil
	}
}

// boolSetting is true or false, in the spellings of YAML and of environment files.
func boolSetting(key string, defaultValue bool, help string, apply func(c *broker.Config, on bool)) Setting {
	return Setting{Key: key, Default: strconv.FormatBool(defaultValue), AllowedValues: "true, false", Help: help, IsBool: true,
		set: func(c *broker.Config, value string) error {
			on, err := parseBool(value)
			if err == nil {
				apply(c, on)
			}
			return err
		}}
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

// enumValue is a text that stands for a value.
type enumValue[T any] struct {
	text  string
	value T
}

// enumSetting is one of a few words.
func enumSetting[T any](key, defaultValue, help string, field func(*broker.Config) *T, words ...enumValue[T]) Setting {
	var texts []string
	for _, w := range words {
		texts = append(texts, w.text)
	}
	return Setting{Key: key, Default: defaultValue, AllowedValues: strings.Join(texts, ", "), Help: help,
		set: func(c *broker.Config, value string) error {
			for _, w := range words {
				if w.text == value {
					*field(c) = w.value
					return nil
				}
			}
			return errors.New("give " + strings.Join(texts, " or "))
		}}
}

// setQuotas reads a comma-separated list of tenant=bytes/records, per second.
func setQuotas(c *broker.Config, value string) error {
	c.Quotas.Tenants = nil
	if value == "" {
		return nil
	}
	list := map[string]broker.Quota{}
	for word := range strings.SplitSeq(value, ",") {
		tenant, quota, _ := strings.Cut(strings.TrimSpace(word), "=")
		size, records, ok := strings.Cut(quota, "/")
		n, err := broker.ParseSize(size)
		m, err2 := strconv.ParseInt(records, 10, 64)
		if !ok || tenant == "" || err != nil || err2 != nil {
			return fmt.Errorf("%q is not a quota; give tenant=bytes/records for each tenant with commas between them, "+
				"for example orders=10MiB/5000,audit=0/100, where 0 bounds nothing", word)
		}
		if _, duplicate := list[tenant]; duplicate {
			return fmt.Errorf("tenant %s is there twice; give one quota for each", tenant)
		}
		list[tenant] = broker.Quota{BytesPerSec: n, MsgsPerSec: m}
	}
	c.Quotas.Tenants = list
	return nil
}
