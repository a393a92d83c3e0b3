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
	"felix/broker/inner/admin"
	"felix/broker/inner/auth"
	"felix/broker/rbac"
)

// This file has what the console's tests stand on: a browser, and a cluster's bad night that holds still.

var (
	heavy    = flag.Bool("heavy", false, "also show the console 10,000 streams, 1,000 problems and ten pages at once")
	pictures = flag.String("pictures", "", "directory for pictures of the console; docs/console.png is night-light.png")
)

func skipUnlessHeavy(t *testing.T) {
	if !*heavy {
		t.Skip("it takes long; run it with -heavy")
	}
}

// A tab is one of headless Chromium. Whatever it logs fails the test.
type tab struct {
	t   testing.TB
	ctx context.Context
	// refusals says that the test makes requests fail, which the browser logs.
	refusals atomic.Bool
}

func newBrowser(t testing.TB) *tab {
	program, err := exec.LookPath("chromium")
	if err != nil && os.Getenv("CI") != "true" {
		t.Skip("the console is tested in chromium, which is not on the PATH")
	}
	check(t, err)
	ctx, cancel := chromedp.NewExecAllocator(context.Background(), append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.ExecPath(program), chromedp.DisableGPU, chromedp.Flag("no-sandbox", os.Geteuid() == 0),
		chromedp.Flag("disable-component-update", true), chromedp.WSURLReadTimeout(patience))...)
	t.Cleanup(cancel)
	return (&tab{t: t, ctx: ctx}).another()
}

// another opens a tab of the same browser.
func (b *tab) another() *tab {
	ctx, cancel := chromedp.NewContext(b.ctx)
	next, log := &tab{t: b.t, ctx: ctx}, chromedp.Console(ctx)
	var reader sync.WaitGroup
	reader.Go(func() {
		for m, err := range log {
			if err == nil && m.Type != "debug" && (m.Source != "network" || !next.refusals.Load()) {
				b.t.Errorf("the browser logs: %v", m)
			}
		}
	})
	b.t.Cleanup(func() {
		chromedp.Cancel(ctx) // a browser that is killed leaves files behind
		cancel()
		reader.Wait()
	})
	next.resize(1280)
	return next
}

func (b *tab) do(steps ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, patience)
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

// mute stops the reports of requests, which cost this process CPU time.
func (b *tab) mute() {
	_, err := chromedp.Call(b.ctx, network.Disable, struct{}{})
	check(b.t, err)
}

// eval returns the value of a script as text, or why there is none.
func (b *tab) eval(format string, args ...any) string {
	text, err := chromedp.Run(b.ctx, chromedp.Evaluate[string]("String("+fmt.Sprintf(format, args...)+")"))
	if err != nil {
		return err.Error()
	}
	return text
}

// until waits for a script to be true.
func (b *tab) until(format string, args ...any) {
	b.t.Helper()
	await(b.t, func() string {
		if got := b.eval(format, args...); got != "true" {
			return fmt.Sprintf("%s is %s on:\n%.2000s", fmt.Sprintf(format, args...), got, b.text("body"))
		}
		return ""
	})
}

const textOf = `[...document.querySelectorAll(%q)].map(e => e.innerText.replace(/\s+/g, ' ').trim()).join('|')`

// text returns what the elements of a selector show, with bars between them.
func (b *tab) text(selector string) string { return b.eval(textOf, selector) }

func (b *tab) sees(selector, text string) {
	b.t.Helper()
	b.until(textOf+".includes(%q)", selector, text)
}

// visit follows a link within the console, and waits for a text.
func (b *tab) visit(page, selector, text string) {
	b.t.Helper()
	b.eval("location.hash = %q", "#/"+page)
	b.sees(selector, text)
}

func (b *tab) click(selector string) {
	b.t.Helper()
	b.until("!document.querySelector(%q).click()", selector)
}

func (b *tab) enter(selector, keys string) {
	b.t.Helper()
	b.until("!document.querySelector(%q).select()", selector)
	b.eval("document.querySelector(%q).focus()", selector)
	b.press(keys)
}

// inspect wants nothing beyond the edge where each layout is narrowest, and no trace of a missing value.
func (b *tab) inspect(name string) {
	b.t.Helper()
	for _, px := range []int64{320, 861, 1141, 1920} {
		b.resize(px)
		if got := b.eval("document.documentElement.scrollWidth"); got != fmt.Sprint(px) {
			b.t.Errorf("%s takes %s of %d px", name, got, px)
		}
	}
	if got := b.eval(`document.body.innerHTML.match(/.{0,60}(undefined|NaN|\[object|<img src="|\u202e)/)`); got != "null" {
		b.t.Errorf("%s has %s", name, got)
	}
	b.picture(name+"-narrow", 320, "light")
	b.picture(name+"-dark", 1280, "dark")
	b.picture(name+"-light", 1280, "light")
}

func (b *tab) picture(name string, px int64, scheme string) {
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

// A stage is an admin listener whose measurements are made up. They are judged and kept as real ones are.
type stage struct {
	admin.Health
	url     string
	status  *health.Status
	history *health.History
}

func (s *stage) Status(context.Context) *health.Status { return s.status }
func (s *stage) History() *health.History              { return s.history }

// newStage plays some minutes of the night, and the same of the day before. edit changes each status.
func newStage(t testing.TB, length time.Duration, edit func(*health.Status)) *stage {
	file, err := os.Create(filepath.Join(t.TempDir(), "history"))
	check(t, err)
	defer file.Close()
	s, judge := &stage{history: health.OpenHistory(nil, file)}, new(health.Evaluator)
	for _, end := range []time.Duration{-24 * time.Hour, 0} {
		for at := end - length; at <= end; at += health.Step {
			s.status = night(at)
			edit(s.status)
			judge.Evaluate(s.status, 48*time.Hour+at)
			check(t, s.history.Record(s.status))
		}
	}
	s.status.Baseline = s.history.Baseline(s.status.Time)
	server, err := admin.Listen(admin.Config{
		Listen: netip.MustParseAddrPort("127.0.0.1:0"), Health: s, Now: time.Now,
		Sessions: auth.NewSessions(auth.Config{AllowAll: func() bool { return true }},
			func(name string, look func(*rbac.Tenant)) { look(rbac.NewTenant(name)) }),
	})
	check(t, err)
	server.Start()
	t.Cleanup(func() { server.Close() })
	s.url = "http://" + server.Addr().String()
	return s
}

// night returns three brokers at some time from 03:12. A shard gets hot, then a disk slow, then a group late.
func night(at time.Duration) *health.Status {
	random := rand.New(rand.NewPCG(1, uint64(at)))
	about := func(n float64) float64 { return n * (0.9 + 0.2*random.Float64()) }
	s := &health.Status{Cluster: "prod-eu", Self: "fx-1", Time: time.Date(2026, 12, 17, 3, 12, 7, 0, time.UTC).Add(at)}
	for i, zone := range strings.Fields("a b c") {
		b := health.Broker{
			Name: fmt.Sprint("fx-", i+1), Zone: zone, State: "active", LedLanes: 8, Version: "1", PID: 1, Uptime: 41 * 86400,
			ClockSkew: health.Seconds(i-1) / 5000,
			Memory:    health.Memory{Bytes: int64(about(11 << 30)), BudgetBytes: 32 << 30},
			Disk: health.Disk{
				Path: "/data", Bytes: 3500 << 30, FreeBytes: 1660 << 30, SyncP99: health.Seconds(about(3e-4)), BaselineSync: 3e-4,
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
		Shard: 3, DisplayName: "billing", IsGroup: true, Broker: "fx-1", ReadRate: 40, ArrivalRate: 300, LagRecords: 75_000,
		Lag: max(0.1, 250+0.87*health.SecondsOf(at)), MaxLag: 60, TimeToLoss: 199_000,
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
				shard.InRecordsPerSec, shard.Keys = 20*shard.InRecordsPerSec, []health.HotKey{{Key: "guest", Share: 0.94}}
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
