package main

import (
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/broker/health"
	"felix/core/compat"
	"felix/core/golden"
)

const (
	keyEsc   = "\x1b[27u" // a bare escape would be read as the start of a sequence
	keyEnd   = "\x1b[F"
	focusIn  = "\x1b[I"
	attack   = "\x1b]0;owned\a\x1b[2J\u009b31m\u202e"
	hotKey   = "customer-4711"
	lastLine = "? help"
)

var incidentTime = time.Date(2026, 1, 31, 3, 12, 7, 0, time.UTC)

func streamName(name string) health.StreamName {
	return health.StreamName{Tenant: "default", Namespace: "default", Stream: name}
}

// incidentStatus returns the status of a cluster with three problems. All rates and latencies
// differ in each round.
func incidentStatus(round int) *health.Status {
	random := rand.New(rand.NewPCG(1, uint64(round)))
	about := func(value float64) float64 { return value * float64(80+random.IntN(41)) / 100 }
	s := &health.Status{
		ReportingBroker: "fx-1", Time: incidentTime.Add(time.Duration(round) * health.EvaluationInterval),
		BaselineMetrics: health.Metrics{"in": 740000, "out": 880000, "ack_p99": 0.0009, "lag": 0.2},
	}
	var total health.Traffic
	for i, name := range strings.Fields("telemetry clicks orders payments inventory mail audit") {
		stream := health.Stream{StreamName: streamName(name), Durable: true}
		for shard := range []int{16, 16, 16, 16, 8, 4, 1}[i] {
			in := math.Round(about([]float64{40007, 2368, 1138, 301, 289, 19, 46}[i]))
			if name == "clicks" && shard == 5 {
				in = 49062
			}
			traffic := health.Traffic{
				InRecordsPerSec: in, OutRecordsPerSec: in * float64(1+i%3), AckP99: health.Seconds(about(0.008)), Lag: health.Seconds(about(0.2)),
				StoredBytes: int64(28-4*i) << 30,
			}
			if name == "payments" && shard == 3 {
				traffic.Lag = 250
			}
			stream.Shards = append(stream.Shards, health.Shard{Traffic: traffic, Broker: "fx-1"})
			stream.Add(traffic)
		}
		s.Streams = append(s.Streams, stream)
		total.Add(stream.Traffic)
	}
	s.Metrics = health.Metrics{"in": total.InRecordsPerSec, "out": total.OutRecordsPerSec, "ack_p99": float64(total.AckP99), "lag": 250}
	for i, sync := range []health.Seconds{0.00034, 0.0084, 0.00031} {
		b := health.Broker{
			Name: fmt.Sprint("fx-", i+1), State: "active", Version: "1.0", LeaderLaneCount: 8, ClockSkew: health.Seconds(i-1) / 1e4,
			Disk:   health.Disk{CapacityBytes: 2500 << 30, FreeBytes: 955 << 30, SyncP99: sync},
			Memory: health.Memory{UsedBytes: int64(about(35)), BudgetBytes: 100},
		}
		for range 8 {
			b.CoreLoads = append(b.CoreLoads, about(0.4))
		}
		s.Brokers = append(s.Brokers, b)
	}
	keys := []health.HotKey{{Key: hotKey, RecordFraction: 0.9}}
	s.Streams[1].Shards[5].HotKeys, s.Brokers[0].CoreLoads[5] = keys, 0.8
	s.Subscribers = []health.Subscriber{{StreamName: streamName("payments"), Shard: 3, DisplayName: "billing", Lag: 250}}
	s.Problems = []health.Problem{{
		Code: health.SubscriberLag, Severity: health.SeverityActNow, Since: incidentTime.Add(-3 * time.Minute),
		StreamName: streamName("payments"), Shard: new(uint32(3)), Subscriber: "billing",
		Description: "billing is 4 min 10 s behind on payments, shard 3",
		Impact:      "It reads 0 records/s where 301 arrive. Nothing is lost before Sunday 03:07 UTC, when retention reaches it.",
		Advice:      "Start more workers of billing.", Evidence: []string{"consumer group, served by fx-1"},
		SuggestedCommand: "felix group show payments billing",
	}, {
		Code: health.DiskSlow, Severity: health.SeveritySoon, Since: incidentTime.Add(-7 * time.Minute), Broker: "fx-2",
		Description: "disk of fx-2 needs 8.4 ms for a sync, usually 0.30 ms", SuggestedCommand: "felix cluster drain fx-2",
	}, {
		Code: health.ShardHot, Severity: health.SeveritySoon, Since: incidentTime.Add(-3 * time.Hour), StreamName: streamName("clicks"),
		Shard: new(uint32(5)), HotKeys: keys, Description: "shard 5 of clicks takes 58 % of its records",
		SuggestedCommand: "felix stream show clicks",
	}}
	return s
}

// floodedStatus returns a status with 1,000 problems of all kinds and 10,000 streams, some with
// hostile names.
func floodedStatus() *health.Status {
	s := incidentStatus(0)
	s.Problems = nil
	for i := range 1000 {
		s.Problems = append(s.Problems, health.Problem{
			Code: health.ProblemKinds[i*len(health.ProblemKinds)/1000].Code, Severity: health.SeveritySoon, Subject: fmt.Sprint(i), Since: incidentTime,
			Description: fmt.Sprintf("failure %d. %s", i, attack), SuggestedCommand: "repair " + attack,
		})
	}
	for i, name := range []string{attack, strings.Repeat("x", 297) + "end", "שלום עולם", strings.Repeat("注文", 50)} {
		s.Streams[i].Stream = name
	}
	for i := len(s.Streams); i < 10000; i++ {
		s.Streams = append(s.Streams, health.Stream{StreamName: streamName(fmt.Sprintf("s%04d", i))})
	}
	return s
}

// A fakeAdmin is an admin listener that serves a given status, and 15 minutes of history that lead
// up to incidentStatus.
type fakeAdmin struct {
	status  atomic.Pointer[health.Status]
	environ []string
}

func newFakeAdmin(t testing.TB, status *health.Status) *fakeAdmin {
	s, history := new(fakeAdmin), health.OpenHistory(nil, discardWriterAt{})
	s.status.Store(status)
	for step := -90; step <= 0; step++ {
		past := incidentStatus(5 * step)
		past.Problems = slices.DeleteFunc(past.Problems, func(p health.Problem) bool { return p.Since.After(past.Time) })
		past.Metrics["lag"] = max(float64(250+10*step), 0.2)
		if len(past.Problems) == 1 {
			past.Metrics["ack_p99"] = 0.0009
		}
		history.Record(past)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("/v1/status", func(w http.ResponseWriter, r *http.Request) {
		q, status := health.Query{NameSubstring: r.FormValue("find"), SortBy: r.FormValue("sort")}, s.status.Load()
		q.Stream = r.FormValue("stream")
		q.Offset, _ = strconv.Atoi(r.FormValue("offset"))
		q.Limit, _ = strconv.Atoi(r.FormValue("limit"))
		if at, err := time.Parse(time.RFC3339, r.FormValue("at")); err == nil {
			status = history.StatusAt(at)
		}
		json.NewEncoder(w).Encode(status.SelectPage(q))
	})
	mux.HandleFunc("/v1/history", func(w http.ResponseWriter, r *http.Request) {
		to, _ := time.Parse(time.RFC3339, r.FormValue("to"))
		json.NewEncoder(w).Encode(history.QueryRange(to.Add(-15*time.Minute), to, 91))
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	s.environ = []string{"XDG_CONFIG_HOME=" + t.TempDir()}
	if code, _, stderr := runCommand(t.Context(), s.environ, "", "context", "add", "prod-eu", "--admin", server.URL); code != 0 {
		t.Fatal(stderr)
	}
	return s
}

func TestTopPicture(t *testing.T) {
	s := newFakeAdmin(t, incidentStatus(0))
	term := openTerminal(t, 80, 24, s.environ, "top")
	term.press("", "prod-eu", lastLine)
	golden.Check(t, "../../docs/top.svg", term.svg())

	calm := incidentStatus(1)
	calm.Problems = nil
	s.status.Store(calm)
	term.press(focusIn, "No problems.", "4 min 10 s", "\ns streams")
	if coloured := term.wordsIn("red") + term.wordsIn("amber"); coloured != "" {
		t.Errorf("without a problem these have a colour: %s", coloured)
	}
}

func TestTopKeys(t *testing.T) {
	term := openTerminal(t, 80, 24, newFakeAdmin(t, incidentStatus(0)).environ, "top")
	term.press("", lastLine)
	term.press("\r", "subscriber-lag, act now", "Nothing is lost", "served by fx-1",
		"felix group show payments billing")
	term.press("c", "SUBSCRIBER", "billing")
	term.press("b", "\n\nBROKER", "fx-3")
	term.press("f", "BASELINE", "740,000/s")
	term.press("?", "an hour earlier")
	term.press("so", "BY SHARD\naudit", "by name")
	term.press("/cliq\x7f\r", "BY SHARD\nclicks", `matching "cli"`)
	term.press("\r", "HOTTEST", `"customer-`)
	term.press(keyEsc+keyEsc+keyEsc+"p", "paused", "BY CORE")
	term.press(",,,,,,,,,,", "past", "03:02:00 UTC\n\n▲ shard 5", "0.90 ms")
	term.press("n", "03:12:07", "telemetry")
	term.press("j\r", "disk-slow")
	term.press("q")
	if code := term.wait(); code != exitOK || term.screen.IsAltScreen() || term.screen.CursorHidden() {
		t.Errorf("exit code %d, or the terminal is not as it was", code)
	}
	term.press("", "    felix cluster drain fx-2\n")
}

// After any sequence of resizes, the screen equals that of a top that started at the final size.
func TestTopResized(t *testing.T) {
	environ := newFakeAdmin(t, incidentStatus(0)).environ
	dragged := openTerminal(t, 100, 30, environ, "top")
	dragged.press("", lastLine)
	for size, text := range map[[2]int]string{{200, 60}: "SLOWEST SUBSCRIBER", {20, 5}: "● billing", {80, 24}: "BY CORE"} {
		fresh := openTerminal(t, size[0], size[1], environ, "top").press("", text, lastLine)
		for more := 20; more >= 0; more-- {
			dragged.resize(size[0]+more, size[1]+more)
		}
		dragged.press("", fresh)
	}
}

func TestTopOutputRate(t *testing.T) {
	const rounds, maxBytesPerSec = 12, 1000
	busy := func(round int) *health.Status { // more streams than fit, whose order changes, too
		s := incidentStatus(round)
		for i := range 8 {
			for _, stream := range incidentStatus(100*(i+1) + round).Streams {
				stream.Stream += fmt.Sprint(i)
				s.Streams = append(s.Streams, stream)
			}
		}
		return s
	}
	for _, size := range [][2]int{{80, 24}, {200, 60}} {
		s := newFakeAdmin(t, busy(0))
		term := openTerminal(t, size[0], size[1], s.environ, "top")
		term.press("", lastLine)
		first := len(term.raw.String())
		for round := range rounds {
			s.status.Store(busy(round + 1))
			term.press(focusIn, s.status.Load().Time.Format(time.TimeOnly))
		}
		rate := float64(len(term.raw.String())-first) / rounds / health.EvaluationInterval.Seconds()
		if t.Logf("%v: first screen %d bytes, then %.0f bytes a second", size, first, rate); rate > maxBytesPerSec {
			t.Errorf("want at most %v", maxBytesPerSec)
		}
	}
}

func TestTopFlooded(t *testing.T) {
	environ := newFakeAdmin(t, floodedStatus()).environ
	term := openTerminal(t, 80, 24, environ, "top")
	term.press("", "similar", "others", "9,997 more: s", "xxend", lastLine)
	term.press("jjjjj\r", "PROBLEM", "of 1,000")
	term.press(keyEnd+"\r", "failure 999.", "repair")
	term.press("s", "1-19 of 10,000", "注文", "שלום")
	term.press(keyEnd, "s9999", "9,982-10,000 of 10,000")
	term.press("/s777", "BY SHARD\ns7770")
	if raw := term.raw.String(); strings.Contains(raw, "\x1b]0;o") || strings.ContainsAny(raw, "\u009b\u202e") {
		t.Error("codes in a name have reached the terminal")
	}

	poor := openTerminal(t, 20, 5, append(environ, "LANG=C", "NO_COLOR=1"), "top")
	poor.press("", "^ failure 0.", lastLine)
	poor.press("sjjj", "???")
	if bad := regexp.MustCompile(`[^\x00-\x7f]|[\[;]3\d(;\d+)*m`).FindString(poor.raw.String()); bad != "" {
		t.Errorf("a terminal without colour and UTF-8 was sent %q", bad)
	}

	u := user{t, environ}
	if text := u.run(exitOK, "top"); strings.Count(text, "failure") != 1000 || strings.Contains(text, "\x1b") {
		t.Errorf("a file gets:\n%.2000s", text)
	}
	var all health.Status
	must(t, json.Unmarshal([]byte(u.run(exitOK, "top --once -o json")), &all))
	if len(all.Streams) != 10000 {
		t.Errorf("the JSON has %d streams", len(all.Streams))
	}
}

func TestTopSurvivesBrokerRestart(t *testing.T) {
	t.Parallel()
	config := broker.Config{DataDir: t.TempDir(), Log: broker.LogConfig{SegmentBytes: 1 << 20}}
	f := newFixture(t, config)
	f.mustRun("", "pub", "orders", "x")
	term := openTerminal(t, 80, 24, nil, "top", "--admin", f.broker.ReadyInfo().AdminSocket)
	term.press("", "\norders")
	must(t, f.broker.Close())
	term.press(focusIn, "no response", "cannot be reached", "\norders")
	newFixture(t, config).mustRun("", "pub", "second", "x")
	term.press(focusIn, "\nsecond", "UTC\n\n")
	must(t, term.cmd.Process.Signal(syscall.SIGTERM))
	if code := term.wait(); code != exitOK || term.screen.IsAltScreen() {
		t.Errorf("exit code %d, or the terminal is not as it was", code)
	}
}

// Version 1 of bubbletea asked the terminal for its colours in every program that imported it.
func TestOtherCommandsDoNotQueryTheTerminal(t *testing.T) {
	term := openTerminal(t, 80, 24, nil, "version")
	want := "felix " + broker.Version() + "\r\nsupported cluster versions: " + compat.Supported().String() + "\r\n"
	if code := term.wait(); code != exitOK || term.raw.String() != want {
		t.Errorf("exit code %d, %q", code, term.raw.String())
	}
}

func TestParsePastTime(t *testing.T) {
	for text, want := range map[string]string{
		"02:50": "Jan 31 02:50:00", "23:50:10": "Jan 30 23:50:10", "-2d": "Jan 29 03:12:07",
		"2026-01-31T02:50:00+01:00": "Jan 31 01:50:00", "2027-01-01T00:00:00Z": "", "25:00": "", "20m": "", "-": "",
	} {
		got, err := parsePastTime(text, incidentTime.In(time.FixedZone("west", -8*3600)))
		if (err != nil) != (want == "") || err == nil && got.UTC().Format(time.Stamp) != want {
			t.Errorf("%s is %v, %v; want %q", text, got, err, want)
		}
	}
}

// BenchmarkTopFirstScreen measures the time from process start to a complete screen, with a real
// broker.
func BenchmarkTopFirstScreen(b *testing.B) {
	server, err := brokertest.Start(b.Context(), broker.Config{Admin: "127.0.0.1:0"})
	must(b, err)
	defer server.Close()
	for i := range 100 {
		must(b,
			server.CreateStream(b.Context(), broker.StreamConfig{Name: fmt.Sprint("s", i), Shards: 16, InMemory: true}))
	}
	args := []string{"top", "--admin", server.AdminAddr().String()}
	openTerminal(b, 80, 24, nil, args...).press("", "more: s") // the broker has measured them
	for b.Loop() {
		term := openTerminal(b, 80, 24, nil, args...)
		term.press("", "BY SHARD", lastLine)
		term.cmd.Process.Kill()
	}
}
