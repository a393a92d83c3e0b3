package broker

import (
	"strings"
	"testing"
	"time"

	"felix/broker/unstable"
)

func TestZeroConfigIsValid(t *testing.T) {
	checked, err := Config{}.check()
	if err != nil {
		t.Fatal(err)
	}
	if !checked.listenAddr.Addr().IsLoopback() || checked.listenAddr.Port() != 0 || checked.adminAddr.IsValid() || !checked.autoCreate {
		t.Errorf("derived %+v", checked)
	}
}

// Validate rejects each invalid configuration with an error that names the setting, the value and a
// remedy.
func TestInvalidConfigIsRejected(t *testing.T) {
	tests := []struct {
		name   string
		config Config
		want   string
	}{
		{"listen without port", Config{Listen: "127.0.0.1"}, `listen is "127.0.0.1", which has no port; give IP:port`},
		{"listen on a name", Config{Listen: "box:5000"}, `listen is "box:5000", whose host "box" is not an IP address; give`},
		{"listen without host", Config{Listen: ":5000"}, `whose host "" is not an IP address`},
		{"listen on a bad port", Config{Listen: "127.0.0.1:99999"}, `whose port "99999" is not a number from 0 to 65535`},
		{"open everywhere", Config{Listen: "0.0.0.0:0", Auth: AuthAny}, "auth is any, and other machines can reach 0.0.0.0:0: they could read, write and delete every stream; remove auth"},
		{"open everywhere, IPv6", Config{Listen: "[::]:0", Auth: AuthAny}, `other machines can reach [::]:0`},
		{"admin open everywhere", Config{Admin: "0.0.0.0:8080", Auth: AuthAny}, `other machines can reach 0.0.0.0:8080`},
		{"open with tokens", Config{Auth: AuthTokens, InsecureOpen: true}, "remove one of them"},
		{"listeners", Config{Listeners: 65}, "Listeners [listeners] is 65; give 1 to 64"},
		{"ports and listeners", Config{Listeners: 2, ListenerPorts: []uint16{1}}, "listener_ports names 1 ports for 2 listeners"},
		{"advertise", Config{Advertise: "a b"}, `advertise is "a b"; give the host`},
		{"advertise with a bad port", Config{Advertise: "broker:0"}, `advertise is "broker:0"`},
		{"cores", Config{Cores: -1}, "Cores is -1; give 1 to 64"},
		{"core shards", Config{CoreShards: 65}, "[core_shards] is 65"},
		{"both", Config{Cores: 1, CoreShards: 1}, "Cores is 1 and core_shards is 1; set one of them"},
		{"CPUs without pinned cores", Config{CoreCPUs: []int{0}}, "core_cpus is [0], but no core is pinned; set core_shards"},
		{"timer slack", Config{TimerSlack: time.Second}, "[timer_slack_us] is 1s; give 0 to 10000 us"},
		{"spin", Config{CoreSpin: 2 * time.Millisecond}, "[core_spin_us] is 2ms; give 0 to 1000 us"},
		{"admin", Config{Admin: "8080"}, `admin is "8080", which has no port; give IP:port, for example 127.0.0.1:8080, or off`},
		{"admin socket", Config{AdminSocket: strings.Repeat("x", 108)}, "admin_socket has 108 bytes, and the limit for a socket path is 107"},
		{"memory", Config{MemoryBudget: 1 << 20}, "[memory_budget] is 1 MiB; give 128 MiB to"},
		{"auth", Config{Auth: "jwt"}, `auth is "jwt"; give tokens or any, or leave it out`},
		{"dev shards", Config{DevShards: 1025}, "[dev_shards] is 1025; give 1 to 1024"},
		{"certificate without key", Config{TLSCert: "c"}, `tls_cert is "c", but tls_key is not set`},
		{"key without certificate", Config{TLSKey: "k"}, `tls_key is "k", but tls_cert is not set`},
		{"export of a configured certificate", Config{TLSCert: "c", TLSKey: "k", TLSCertExport: "e"}, `tls_cert_export is "e", but tls_cert is set as well ("c")`},
		{"packets", Config{MaxPacketBytes: 1199}, "MaxPacketBytes [max_packet_bytes] is 1199; give 1200 to 1452"},
		{"linger", Config{DrainLinger: time.Hour}, "DrainLinger is 1h0m0s; give 1 to 60000 ms"},
		{"drain", Config{DrainTimeout: time.Hour}, "[shutdown_drain_timeout_ms] is 1h0m0s"},
		{"policy", Config{SubQueuePolicy: CatchUp}, "sub_queue_policy is catch_up, which in-memory streams cannot have"},
		{"limits", Config{Limits: Limits{Slots: -5}}, "-5"},
		{"event frames", Config{Delivery: DeliveryLimits{FrameRecords: -1}}, "[event_batch_max_events] is -1"},
		{"event bytes", Config{Delivery: DeliveryLimits{FrameBytes: 1}}, "[event_batch_max_bytes] is 1"},
		{"event bytes over frame", Config{Delivery: DeliveryLimits{FrameBytes: 1 << 20}, Limits: Limits{FrameBytes: 64 << 10}}, "event_batch_max_bytes (1048576) exceeds max_frame_bytes (65536)"},
		{"ring records", Config{Delivery: DeliveryLimits{RingRecords: -1}}, "Delivery.RingRecords is -1"},
		{"ring bytes", Config{Delivery: DeliveryLimits{RingBytes: 1}}, "[replay_ring_max_bytes] is 1"},
		{"block", Config{Delivery: DeliveryLimits{MaxBlock: time.Hour}}, "Delivery.MaxBlock [max_block_ms] is 1h0m0s"},
	}
	for _, test := range tests {
		err := test.config.Validate()
		if err == nil || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s: %v, want %q in it", test.name, err, test.want)
			continue
		}
		if strings.Contains(err.Error(), "\n") {
			t.Errorf("%s: one problem, several sentences: %v", test.name, err)
		}
	}
}

func TestConfigAllowed(t *testing.T) {
	for name, config := range map[string]Config{
		"everywhere":           {Listen: "0.0.0.0:0"},
		"everywhere, said so":  {Listen: "0.0.0.0:0", Auth: AuthAny, InsecureOpen: true},
		"IPv6 loopback":        {Listen: "[::1]:0"},
		"localhost":            {Listen: "localhost:0", Admin: "localhost:0"},
		"another loopback":     {Listen: "127.0.0.9:0"},
		"admin everywhere":     {Admin: "0.0.0.0:0"},
		"advertise a name":     {Advertise: "broker.example"},
		"advertise with port":  {Advertise: "broker.example:5000"},
		"advertise an address": {Advertise: "10.0.0.1"},
		"advertise IPv6":       {Advertise: "[2001:db8::1]:5000"},
		"pinned":               {CoreShards: 2, CoreCPUs: []int{0}},
	} {
		if err := config.Validate(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestConfigReportsEveryProblem(t *testing.T) {
	err := Config{Listen: "x", Admin: "y", DevShards: -1, TLSKey: "k", Limits: Limits{AckWait: -time.Second}}.Validate()
	if err == nil {
		t.Fatal("accepted")
	}
	for _, key := range []string{"listen", "admin", "dev_shards", "tls_key", "Limits.AckWait [ack_wait_timeout_ms] is -1s"} {
		if !strings.Contains(err.Error(), key) {
			t.Errorf("%s is missing in:\n%v", key, err)
		}
	}
}

func TestParseSize(t *testing.T) {
	for text, want := range map[string]int64{
		"0": 0, "17": 17, "17B": 17, "1KiB": 1 << 10, "3 MiB": 3 << 20, "2GiB": 2 << 30, "1TiB": 1 << 40,
		"": -1, "KiB": -1, "-1": -1, "1.5MiB": -1, "9999999999999TiB": -1, "1 kb": -1,
	} {
		n, err := unstable.ParseSize(text)
		if (err != nil) != (want < 0) || err == nil && n != want {
			t.Errorf("%q: %d, %v, want %d", text, n, err, want)
		}
	}
	for _, n := range []int64{0, 1, 1023, 1024, 1536, 64 << 20, 5 << 30} {
		if back, err := unstable.ParseSize(formatSize(n)); err != nil || back != n {
			t.Errorf("%d is written as %q and read as %d, %v", n, formatSize(n), back, err)
		}
	}
}
