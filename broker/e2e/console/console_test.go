package console

import (
	"fmt"
	"io"
	"log"
	"math"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/chromedp/chromedp/kb"
	"github.com/dustin/go-humanize"

	"felix/broker"
	"felix/broker/health"
	"felix/client"
)

// hostile is a name of 300 bytes with markup, right-to-left text and a direction override.
var hostile = ("<img src=x onerror=alert(1)>\u202eשלום 12 (" + strings.Repeat("W", 300))[:300]

func TestConsoleShowsIncident(t *testing.T) {
	s := newFakeCluster(t, time.Hour, func(*health.Status) {})
	b := newBrowser(t)
	b.open(s.url)
	b.waitUntil("document.title == '3 problems · 127.0.0.1 · felix' && !!document.querySelector('.yesterday[d]')")
	for i, p := range s.status.Problems {
		item := fmt.Sprintf("li:nth-child(%d)[data-code=%s] ", i+1, p.Code)
		b.waitForText(item, p.Description+" "+p.Impact)
		b.waitForText(item+".command", p.SuggestedCommand)
	}
	for _, row := range s.status.Streams {
		b.waitForText("#streams td", fmt.Sprintf("%s||%s|%s|%v|", row.StreamName, formatCount(row.InRecordsPerSec), formatCount(row.OutRecordsPerSec), row.AckP99))
	}
	b.waitUntil(textOf+" == %q", "td span:is(.act-now, .soon)", "4 min 10 s|"+s.status.Brokers[1].Disk.SyncP99.String())
	b.waitForText(".y-axis", "5 min")
	b.checkLayout("incident")

	b.press("j\r")
	b.waitForText("details[open]", s.status.Problems[0].Evidence[0])
	b.click("details[open] a")
	b.waitForText("main dd", health.KindOf(health.SubscriberLag).RaiseConditionText)
	b.checkLayout("help")
	b.allowFailedRequests.Store(true) // the fake cluster has no offsets
	b.visit("stream?stream=clicks", "#shards", "guest 94 %")
	b.checkLayout("stream")
	b.press("[")
	b.waitForText("#notice", "Showing history at 2026-12-17 03:07:00 UTC")
	b.waitForText("h1", "2 problems")
	b.waitForText("figure b", formatCount(s.history.StatusAt(s.status.Time.Add(-5 * time.Minute)).Metrics["in"]))
	b.checkLayout("past")
	b.visit("overview?at=2026-12-17T02:50:00Z", "h1", "No problems")
	b.waitUntil("!document.querySelector('.act-now, .soon')")
	b.visit("overview?at=2020-01-01T00:00:00Z", "h1", "No data for this time")
	b.press("n")
	b.waitForText("h1", "3 problems")
	b.visit("overview?at=2030-01-01T00:00:00Z", "h1", "3 problems")
	b.waitUntil("location.hash == '#/overview'")
	b.visit("brokers", "section dd", "290 GiB, deleted and waiting for defragmentation")
	b.checkLayout("brokers")
	b.press("gh")
	b.waitUntil("document.querySelectorAll('figure').length == 30 && document.querySelectorAll('[data-code]').length == 3")
	b.checkLayout("history")
	b.press("p")
	b.waitForText("#notice", "Paused")
}

func formatCount(n float64) string { return humanize.Comma(int64(math.Round(n))) }

func TestConsoleWithAThousandProblems(t *testing.T) {
	skipUnlessHeavy(t)
	s := newFakeCluster(t, time.Minute, func(s *health.Status) {
		s.Cluster, s.Brokers[1].Name, s.Brokers[1].Zone, s.Streams[3].SlowestSubscriber = hostile, hostile, hostile, hostile
		s.Streams[1].Shards[5].HotKeys[0].Key, s.Streams[1].Shards[0].Broker, s.Streams[3].Stream = hostile, hostile, hostile
		s.Streams[0].Shards = make([]health.Shard, 1024)
		for i := range 997 {
			late := s.Subscribers[0]
			late.DisplayName, late.Broker, late.Stream, late.Shard = hostile, hostile, hostile, uint32(i)
			late.IsGroup = false // a group has one problem for all its shards
			s.Subscribers = append(s.Subscribers, late)
		}
	})
	b := newBrowser(t)
	b.open(s.url)
	b.waitForText("h1", "1,000 problems")
	b.waitForText(".problems", "996 more of the kind subscriber-lag")
	b.waitForText("[data-code=disk-slow]", "<img src=x")
	b.checkLayout("hostile")
	b.allowFailedRequests.Store(true) // the fake cluster has no offsets
	for _, page := range [][3]string{
		{"help?code=subscriber-lag&skip=950", "main", "951 to 998 of 998"}, {"subscribers", "#subscribers", "שלום"},
		{"brokers", "h2", "שלום"}, {"streams", "#streams", "שלום"}, {"stream?stream=clicks", "#shards", "שלום"},
		{"history", "main", "993 more"}, // The history keeps 4 of the 997 problems of one stream.
		{"constructor?%", "main", "no such page"},
	} {
		b.visit(page[0], page[1], page[2])
		b.checkLayout("hostile-" + strings.Split(page[0], "?")[0])
	}
}

func (s *testBroker) createMany(n int) {
	for i := range n {
		s.create(fmt.Sprintf("s%05d", i), 1, false)
	}
}

// TestConsoleMatchesREST compares the pages with the REST API. With -heavy it uses 10,000 streams.
func TestConsoleMatchesREST(t *testing.T) {
	b, edited := newBrowser(t), broker.Config{}
	s := newTestBroker(t, func(c *broker.Config) {
		level := broker.Setting{Key: "log_level", Value: "info", Default: "info", Origin: "default", Help: "what is logged"}
		dir := broker.Setting{Key: "data_dir", Value: hostile, Origin: "felix.yaml:3", Help: "where records are kept"}
		c.Source.Settings, c.Source.Read = []broker.Setting{level, dir}, func([]broker.Setting) (broker.Config, error) {
			level.Value, dir.Value = "debug", "/other"
			edited.Source.Settings = []broker.Setting{level, dir}
			return edited, nil
		}
	})
	b.open(s.url)
	b.waitForText("main", "felix stream create")
	b.checkLayout("empty")
	total := 100.0
	if *heavy {
		total = 10_000
	}
	s.createMany(int(total) - 1)
	s.create("orders", 4, true)
	s.want(201, "POST "+streams+"orders/groups", `{"group":"billing"}`)
	s.fill("orders", 1234, "an order")
	b.waitForText("main", "All "+formatCount(total))
	equals := func(selector string, want func(health.Status) string) {
		t.Helper()
		await(t, func() string {
			want := want(decode[health.Status](t, s.want(200, "GET /v1/status?stream=orders", "")))
			if got := b.text(selector); !strings.Contains(got, want) {
				return fmt.Sprintf("REST has %q, the page %q", want, got)
			}
			return ""
		})
	}
	b.press("gu")
	b.waitForText("#subscribers td", "|1,234|")
	equals("#subscribers td", func(s health.Status) string {
		return fmt.Sprintf("|%s|%v|", formatCount(float64(s.Subscribers[0].LagRecords)), s.Subscribers[0].Lag)
	})
	b.checkLayout("subscribers")
	b.press("gb")
	equals("#brokers td", func(s health.Status) string { return "|" + s.Brokers[0].Uptime.String() })
	b.checkLayout("brokers")
	b.visit(fmt.Sprint("streams?sort=name&skip=", total-50), "main", formatCount(total-49)+" to "+formatCount(total))
	b.waitForText("#streams tr:last-child", fmt.Sprintf("s%05.0f", total-2))
	b.press("/")
	b.enter("input:focus", "orde")
	b.waitUntil(textOf+" == 'orders'", "td a")
	equals("#streams td", func(s health.Status) string { return humanize.IBytes(uint64(s.Streams[0].StoredBytes)) })
	b.checkLayout("streams")
	b.press(kb.Escape + "j\r")
	b.waitForText("h2", "Shards4")
	b.press("gc")
	b.waitForText("#settings td", "log_level what is logged|info|default|reload")
	b.click("#reload")
	b.waitForText("main", "log_level info → debug")
	b.waitForText("#settings", "after a restart: /other")
	b.checkLayout("settings")
}

func TestConsoleMessages(t *testing.T) {
	b, s := newBrowser(t), newTestBroker(t)
	s.create("orders", 1, true)
	c := s.Client(client.WithTransport(client.TCP))
	_, err := c.Publish(t.Context(), "orders", largest())
	check(t, err)
	_, err = c.Publish(t.Context(), "orders", []byte(hostile), client.Key(hostile), client.Header("trace", hostile))
	check(t, err)
	s.fill("orders", 3, `{"id":12345678901234567890,"items":[{"sku":"a, b"}],"notes":{}}`)
	b.open(s.url + "/console/#/messages")
	b.click("#streams td a")
	b.waitForText("#records", "sku")
	b.click("#publish summary")
	b.enter("textarea", "by hand\tk1\r")
	b.waitForText("#publish", "shard 0, offset 5")
	b.waitForText("#records td", "|5|k1|by hand|7 B")
	b.checkLayout("messages")
	b.enter("[name=key]", "k1\r")
	b.waitForText("main", "1 found in")
	b.visit("messages?stream=orders&offset=0", "#records", "1b 5b 32 4a ff")
	b.visit("messages?stream=orders&offset=4", "main", "2 records, oldest first")
	b.click("[name=live]")
	b.waitForText("main", "Live, newest first")
	s.fill("orders", 1050, "burst")
	b.waitForText("main", "Skipped to keep up: 1,000 records")
	for offset, want := range []string{"00000010 1b 5b", "<img src=x", `{ "id": 12345678901234567890, "items": [ {`} {
		b.visit(fmt.Sprint("record?stream=orders&shard=0&offset=", offset), "pre", want)
		b.checkLayout(fmt.Sprint("record-", offset))
	}
}

func TestConsoleRedrivesDeadLetters(t *testing.T) {
	b, s := newBrowser(t), newTestBroker(t)
	s.create("orders", 2, true)
	s.want(201, "POST /v1/tenants/default/namespaces/default/caches", `{"cache":"sessions"}`)
	c := s.Client(client.WithTransport(client.TCP))
	_, err := c.Publish(t.Context(), "orders", []byte(hostile), client.Key("k1"), client.Header("trace", hostile))
	check(t, err)
	g, err := c.Group("orders", "billing")
	check(t, err)
	for m, err := range g.Messages(t.Context()) {
		check(t, err)
		check(t, g.DeadLetter(t.Context(), m))
		break
	}
	check(t, g.Close())
	b.open(s.url + "/console/#/group?stream=orders&group=billing")
	b.click(".inspect")
	b.waitForText(".details", "rejected by a consumer")
	b.waitForText(".details pre", "<img src=x")
	b.checkLayout("group")
	b.click(".details .redrive")
	b.waitForText("main", "Redrove 1 dead letter. No dead letters.")
	b.visit("groups", "#groups td", "billing orders|none|")
	b.visit("caches", "#caches td", "sessions|0|0|")
}

// TestConsoleSurvivesRestartAndUpgrade keeps ten tabs open while the broker restarts and is
// upgraded.
func TestConsoleSurvivesRestartAndUpgrade(t *testing.T) {
	skipUnlessHeavy(t)
	var server atomic.Pointer[testBroker]
	var upgraded atomic.Bool
	dir := t.TempDir()
	start := func() { server.Store(newTestBroker(t, func(c *broker.Config) { c.DataDir = dir })) }
	start()
	// keeps the port stable and fakes the upgrade
	front := httptest.NewServer(&httputil.ReverseProxy{
		Transport: &http.Transport{DisableKeepAlives: true}, ErrorLog: log.New(io.Discard, "", 0),
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(&url.URL{Scheme: "http", Host: server.Load().AdminAddr().String()})
		},
		ModifyResponse: func(r *http.Response) error {
			if upgraded.Load() && r.Header.Get("Felix-Console") != "" {
				r.Header.Set("Felix-Console", "newer")
			}
			return nil
		},
	})
	t.Cleanup(front.Close)
	tabs := openTen(t, front.URL)
	for _, name := range []string{"restarted", "upgraded"} {
		for _, b := range tabs {
			b.allowFailedRequests.Store(true)
			b.eval("window.before = 1")
		}
		check(t, server.Load().Close())
		tabs[0].waitForText("#notice", "Showing data from")
		tabs[0].waitUntil("document.title.startsWith('Not responding')")
		upgraded.Store(name == "upgraded")
		start()
		server.Load().create(name, 1, true)
		for _, b := range tabs {
			b.waitForText("#streams", name)
			b.waitUntil("!window.before == %v && !notice.innerText", upgraded.Load())
		}
	}
}

func openTen(t testing.TB, url string) []*tab {
	tabs := []*tab{newBrowser(t)}
	for len(tabs) < 10 {
		tabs = append(tabs, tabs[0].newTab())
	}
	for _, b := range tabs {
		b.open(url)
		b.waitForText("h2", "Streams")
	}
	return tabs
}

// BenchmarkFirstPaint loads the overview with an empty cache. The largest paint is the one that has the status.
func BenchmarkFirstPaint(b *testing.B) {
	browser, s, sum := newBrowser(b), newTestBroker(b), map[string]float64{}
	s.createMany(10_000)
	for b.Loop() {
		browser.open("about:blank")
		browser.clearCache()
		browser.open(s.url + "/console/")
		browser.waitForText("h2", "Streams")
		browser.eval(`new PerformanceObserver(l => window.largest = l.getEntries().find(e => e.element?.closest('main')))
			.observe({type: 'largest-contentful-paint', buffered: true})`)
		browser.waitUntil("!!window.largest")
		for unit, entry := range map[string]string{
			"ms/first-paint": "performance.getEntriesByName('first-contentful-paint')[0]", "ms/status-shown": "largest",
		} {
			millis, err := strconv.ParseFloat(browser.eval("%s.startTime", entry), 64)
			check(b, err)
			sum[unit] += millis
		}
	}
	for unit, millis := range sum {
		b.ReportMetric(millis/float64(b.N), unit)
	}
}

// BenchmarkTenPages reports the CPU time of the broker's process for 20 s without pages, and with ten overviews.
func BenchmarkTenPages(b *testing.B) {
	percent := func() float64 {
		const span = 20 * time.Second
		var from, to syscall.Rusage
		syscall.Getrusage(syscall.RUSAGE_SELF, &from)
		<-time.After(span)
		syscall.Getrusage(syscall.RUSAGE_SELF, &to)
		return 100 * float64(to.Utime.Nano()+to.Stime.Nano()-from.Utime.Nano()-from.Stime.Nano()) / float64(span)
	}
	for _, n := range []int{100, 10_000} {
		b.Run(fmt.Sprint(n, "-streams"), func(b *testing.B) {
			s := newTestBroker(b)
			s.createMany(n)
			idle := percent()
			for _, page := range openTen(b, s.url) {
				page.disableNetworkEvents()
			}
			b.ReportMetric(idle, "%core-idle")
			b.ReportMetric(percent()-idle, "%core-for-pages")
		})
	}
}
