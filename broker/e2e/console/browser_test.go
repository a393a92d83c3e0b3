package console

import (
	"context"
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/chromedp"

	"felix/broker/health"
	"felix/broker/internal/admin"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/broker/unstable"
)

// This file contains the fixtures of the console tests: a browser, and a fake cluster with a fixed
// incident.

var (
	heavy    = flag.Bool("heavy", false, "also show the console 10,000 streams, 1,000 problems and ten pages at once")
	pictures = flag.String("pictures", "", "directory for pictures of the console; docs/console.png is incident-light.png")
)

func skipUnlessHeavy(t *testing.T) {
	if !*heavy {
		t.Skip("slow test; run it with -heavy")
	}
}

// A tab is a tab of headless Chromium. Any message in its console fails the test.
type tab struct {
	t   testing.TB
	ctx context.Context
	// allowFailedRequests is set by tests that make requests fail, which the browser logs.
	allowFailedRequests atomic.Bool
}

func newBrowser(t testing.TB) *tab {
	program, err := exec.LookPath("chromium")
	if err != nil && os.Getenv("CI") != "true" {
		t.Skip("the console is tested in chromium, which is not on the PATH")
	}
	check(t, err)
	ctx, cancel := chromedp.NewExecAllocator(context.Background(), append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.ExecPath(program), chromedp.DisableGPU, chromedp.Flag("no-sandbox", os.Geteuid() == 0),
		chromedp.Flag("disable-component-update", true), chromedp.WSURLReadTimeout(testTimeout))...)
	t.Cleanup(cancel)
	return (&tab{t: t, ctx: ctx}).newTab()
}

// newTab opens another tab in the same browser.
func (b *tab) newTab() *tab {
	ctx, cancel := chromedp.NewContext(b.ctx)
	next, log := &tab{t: b.t, ctx: ctx}, chromedp.Console(ctx)
	var reader sync.WaitGroup
	reader.Go(func() {
		for m, err := range log {
			if err == nil && m.Type != "debug" && (m.Source != "network" || !next.allowFailedRequests.Load()) {
				b.t.Errorf("the browser logs: %v", m)
			}
		}
	})
	b.t.Cleanup(func() {
		chromedp.Cancel(ctx) // killing the browser would leave files behind
		cancel()
		reader.Wait()
	})
	next.resize(1280)
	return next
}

func (b *tab) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, testTimeout)
	defer cancel()
	check(b.t, chromedp.Do(ctx, steps...))
}

func (b *tab) open(url string)  { b.do(chromedp.Navigate(url)) }
func (b *tab) resize(px int64)  { b.do(chromedp.EmulateViewport(px, 720)) }
func (b *tab) press(key string) { b.do(chromedp.KeyEvent(key)) }

func (b *tab) clearCache() {
	_, err := chromedp.Call(b.ctx, network.ClearBrowserCache, struct{}{})
	check(b.t, err)
}

// disableNetworkEvents stops the browser's request reports, which cost this process CPU time.
func (b *tab) disableNetworkEvents() {
	_, err := chromedp.Call(b.ctx, network.Disable, struct{}{})
	check(b.t, err)
}

// eval returns the value of a script as text, or the error's text.
func (b *tab) eval(format string, args ...any) string {
	text, err := chromedp.Run(b.ctx, chromedp.Evaluate[string]("String("+fmt.Sprintf(format, args...)+")"))
	if err != nil {
		return err.Error()
	}
	return text
}

// waitUntil waits until a script evaluates to true.
func (b *tab) waitUntil(format string, args ...any) {
	b.t.Helper()
	await(b.t, func() string {
		if got := b.eval(format, args...); got != "true" {
			return fmt.Sprintf("%s is %s on:\n%.2000s", fmt.Sprintf(format, args...), got, b.text("body"))
		}
		return ""
	})
}

const textOf = `[...document.querySelectorAll(%q)].map(e => e.innerText.replace(/\s+/g, ' ').trim()).join('|')`

// text returns the visible text of the elements that match a selector, separated by "|".
func (b *tab) text(selector string) string { return b.eval(textOf, selector) }

func (b *tab) waitForText(selector, text string) {
	b.t.Helper()
	b.waitUntil(textOf+".includes(%q)", selector, text)
}

// visit follows a link within the console, and waits for a text.
func (b *tab) visit(page, selector, text string) {
	b.t.Helper()
	b.eval("location.hash = %q", "#/"+page)
	b.waitForText(selector, text)
}

func (b *tab) click(selector string) {
	b.t.Helper()
	b.waitUntil("!document.querySelector(%q).click()", selector)
}

func (b *tab) enter(selector, keys string) {
	b.t.Helper()
	b.waitUntil("!document.querySelector(%q).select()", selector)
	b.eval("document.querySelector(%q).focus()", selector)
	b.press(keys)
}

// checkLayout checks that the page does not overflow at the narrowest width of each layout, and
// that it shows no missing value or unescaped input.
func (b *tab) checkLayout(name string) {
	b.t.Helper()
	for _, px := range []int64{320, 861, 1141, 1920} {
		b.resize(px)
		if got := b.eval("document.documentElement.scrollWidth"); got != fmt.Sprint(px) {
			overflowing := b.eval(`[...document.querySelectorAll("body *")]
				.filter(e => e.scrollWidth > e.clientWidth && getComputedStyle(e).overflow == "visible")
				.map(e => e.tagName + "#" + e.id + "." + e.className).join(" ")`)
			b.t.Errorf("%s takes %s of %d px; these elements overflow: %.500s", name, got, px, overflowing)
		}
	}
	if got := b.eval(`document.body.innerHTML.match(/.{0,60}(undefined|NaN|\[object|<img src="|\u202e)/)`); got != "null" {
		b.t.Errorf("%s has %s", name, got)
	}
	b.resize(1360)
	if b.eval("document.querySelector('header').offsetHeight < 80") != "true" {
		b.t.Errorf("the header of %s wraps at 1360 px", name)
	}
	b.screenshot(name+"-narrow", 390, "light")
	b.screenshot(name+"-dark", 1360, "dark")
	b.screenshot(name+"-light", 1360, "light")
}

func (b *tab) screenshot(name string, px int64, scheme string) {
	if *pictures == "" {
		return
	}
	b.resize(px)
	_, err := chromedp.Call(b.ctx, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{
		Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}},
	})
	check(b.t, err)
	png, err := chromedp.Run(b.ctx, chromedp.FullScreenshot(100))
	check(b.t, err)
	check(b.t, os.WriteFile(filepath.Join(*pictures, name+".png"), png, 0o644))
}

// A fakeCluster is an admin listener with synthetic metrics, which are evaluated and recorded like
// real metrics.
type fakeCluster struct {
	admin.Health
	url     string
	status  *health.Status
	history *health.History
}

func (s *fakeCluster) Status(context.Context) *health.Status { return s.status }
func (s *fakeCluster) History() *health.History              { return s.history }

// newFakeCluster replays the incident for the given length, and the same period of the previous
// day. edit may modify each status.
func newFakeCluster(t testing.TB, length time.Duration, edit func(*health.Status)) *fakeCluster {
	file, err := os.Create(filepath.Join(t.TempDir(), "history"))
	check(t, err)
	defer file.Close()
	s, judge := &fakeCluster{history: health.OpenHistory(nil, file)}, new(health.Evaluator)
	for _, end := range []time.Duration{-24 * time.Hour, 0} {
		for at := end - length; at <= end; at += health.HistoryStep {
			s.status = incidentStatus(at)
			edit(s.status)
			judge.Evaluate(s.status, 48*time.Hour+at)
			check(t, s.history.Record(s.status))
		}
	}
	s.status.BaselineMetrics = s.history.Baseline(s.status.Time)
	server, err := admin.Listen(admin.Config{
		ListenAddr: netip.MustParseAddrPort("127.0.0.1:0"), Health: s, Now: time.Now,
		Catalog: unstable.Catalog(newTestBroker(t)), // has none of the streams
		Sessions: auth.NewSessions(auth.Config{IsAuthDisabled: func() bool { return true }},
			func(name string, look func(*rbac.Tenant)) { look(rbac.NewTenant(name)) }),
	})
	check(t, err)
	server.Start()
	t.Cleanup(func() { server.Close() })
	s.url = "http://" + server.Addr().String()
	return s
}

// incidentStatus returns the status of three brokers at an offset from 03:12. First a shard becomes
// hot, then a disk slows down, and then a group lags.
func incidentStatus(at time.Duration) *health.Status {
	random := rand.New(rand.NewPCG(1, uint64(at)))
	about := func(n float64) float64 { return n * (0.9 + 0.2*random.Float64()) }
	s := &health.Status{Cluster: "prod-eu", ReportingBroker: "fx-1", Time: time.Date(2026, 12, 17, 3, 12, 7, 0, time.UTC).Add(at)}
	for i, zone := range strings.Fields("a b c") {
		b := health.Broker{
			Name: fmt.Sprint("fx-", i+1), Zone: zone, State: "active", LeaderLaneCount: 8, Version: "1", PID: 1, Uptime: 41 * 86400,
			ClockSkew: health.Seconds(i-1) / 5000,
			Memory:    health.Memory{UsedBytes: int64(about(11 << 30)), BudgetBytes: 32 << 30},
			Disk: health.Disk{
				Path: "/data", CapacityBytes: 3500 << 30, FreeBytes: 1660 << 30,
				LiveBytes: 1520 << 30, ReclaimableBytes: 290 << 30, ReservedBytes: 2 << 30,
				SyncP99: health.Seconds(about(3e-4)), BaselineSyncLatency: 3e-4,
			},
		}
		for range 8 {
			b.CoreLoads = append(b.CoreLoads, about(0.55))
		}
		s.Brokers = append(s.Brokers, b)
	}
	if at > -7*time.Minute {
		s.Brokers[1].Disk.SyncP99 = health.Seconds(about(0.0084))
	}
	if at > -12*time.Minute {
		s.Brokers[0].CoreLoads[0] = 0.85
	}
	billing := health.Subscriber{
		Shard: 3, DisplayName: "billing", IsGroup: true, Members: 4, Broker: "fx-1", ReadRecordsPerSec: 40, PublishedRecordsPerSec: 300, LagRecords: 75_000,
		Lag: max(0.1, 250+0.87*health.SecondsOf(at)), MaxLag: 60, TimeToRetentionLoss: 199_000,
	}
	var total health.Traffic
	for _, row := range []struct {
		name                  string
		shards                int
		in, readers, gib, age float64
	}{
		{"telemetry", 32, 640_000, 1, 442, 2}, {"clicks", 16, 38_000, 2, 329, 6}, {"orders", 16, 18_000, 3, 645, 24},
		{"payments", 16, 4800, 3, 265, 48}, {"inventory", 8, 2300, 2, 156, 72},
	} {
		stream := health.Stream{Durable: true, Retention: health.Seconds(3600 * row.age)}
		stream.StreamName = health.StreamName{Tenant: "default", Namespace: "default", Stream: row.name}
		for i := range row.shards {
			shard := health.Shard{Broker: "fx-1"}
			shard.InRecordsPerSec = about(row.in/float64(row.shards)) * (1 + 0.04*math.Sin(at.Minutes()/2) + at.Hours()/200)
			shard.AckP99, shard.Lag = s.Brokers[1].Disk.SyncP99+health.Seconds(about(0.001)), 0.1
			if row.name == "clicks" && i == 5 {
				shard.InRecordsPerSec, shard.HotKeys = 20*shard.InRecordsPerSec, []health.HotKey{{Key: "guest", RecordFraction: 0.94}}
			} else if row.name == "payments" && i == 3 {
				shard.Lag, stream.SlowestSubscriber, billing.StreamName = billing.Lag, billing.DisplayName, stream.StreamName
			}
			shard.OutRecordsPerSec, shard.StoredBytes = row.readers*shard.InRecordsPerSec, int64(row.gib)<<30/int64(row.shards)
			stream.Add(shard.Traffic)
			stream.Shards = append(stream.Shards, shard)
		}
		total.Add(stream.Traffic)
		s.Streams = append(s.Streams, stream)
	}
	s.Subscribers = []health.Subscriber{billing}
	s.Metrics = health.Metrics{
		"in": total.InRecordsPerSec, "out": total.OutRecordsPerSec, "ack_p99": float64(total.AckP99), "lag": float64(total.Lag),
	}
	return s
}

func (s *fakeCluster) Trend(context.Context, health.TrendQuery) ([]health.TrendPoint, error) {
	return nil, nil
}
