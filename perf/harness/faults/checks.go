package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/chromedp/chromedp"

	"felix/broker/health"
)

// This file looks for a problem in every place that tells of it.

var web = http.Client{Timeout: patience, Transport: &http.Transport{DisableKeepAlives: true}}

func (n *node) get(path string) (status int, body []byte) {
	request, err := http.NewRequest(http.MethodGet, "http://"+n.addr(1)+path, nil)
	n.Must(err)
	request.Header.Set("Authorization", "Bearer "+n.key)
	response, err := web.Do(request)
	n.Must(err)
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	n.Must(err)
	return response.StatusCode, body
}

// status reads /ready or /v1/status.
func (n *node) status(path string) (s health.Status) {
	_, body := n.get(path)
	n.Must(json.Unmarshal(body, &s))
	return s
}

// problem returns the first one of a code in /ready, nil without one.
func (n *node) problem(code health.Code) *health.Problem {
	for _, p := range n.status("/ready").Problems {
		if p.Code == code {
			return &p
		}
	}
	return nil
}

func (n *node) inMetrics(code health.Code) bool {
	_, text := n.get("/metrics")
	return regexp.MustCompile(fmt.Sprintf(`(?m)^felix_problem\{code=%q,.*\} [1-9]`, code)).Match(text)
}

// mark notes that a fault or its cure begins now.
func (s *site) mark() { s.since = time.Now() }

// expect waits for a problem that has a name in its sentence and a limit in the table, and finds it in every place.
func (n *node) expect(code health.Code, name string, limit time.Duration) (p *health.Problem) {
	if _, ok := n.allowed[code]; !ok {
		n.allowed[code] = name
	}
	n.await(string(code)+" in /ready", limit, func() bool { p = n.problem(code); return p != nil })
	began := time.Now()
	for _, l := range n.logged("problem begins") { // earlier, if the test was busy with another problem
		if l.Code == code && l.Time.After(n.since) && l.Time.Before(began) {
			began = l.Time
		}
	}
	n.Logf("%s begins after %.1f s, limit %v: %s\n%s\n%s\n$ %s", code, began.Sub(n.since).Seconds(), limit, p.Text,
		p.Impact, p.Advice, p.Command)
	doctor, _ := n.shell("felix doctor --only " + string(code)).CombinedOutput() // it ends with 1 for act now
	live, _ := n.get("/live")
	for place, there := range map[string]bool{
		"/ready":  strings.Contains(p.Text, name),
		"/live":   live == http.StatusOK,
		"metrics": n.inMetrics(code),
		"log":     slices.ContainsFunc(n.logged("problem begins"), func(l logLine) bool { return l.Code == code }),
		"doctor":  strings.Contains(string(doctor), string(code)) && strings.Contains(string(doctor), name),
		"top":     regexp.MustCompile(`(?m)^[●▲].*` + regexp.QuoteMeta(name)).MatchString(n.run("felix top --once")),
		"console": strings.Contains(n.inConsole(code), name),
	} {
		if !there {
			n.Errorf("%s is wrong about %s of %s", place, code, name)
		}
	}
	return p
}

// obey types a line of a problem as it stands.
func (n *node) obey(line string) string {
	n.mark()
	return n.run(line)
}

// quoted returns the last part of a text that stands in backquotes.
func quoted(text string) string {
	parts := strings.Split(text, "`")
	return parts[max(len(parts)-2, 0)]
}

// obeySetting writes the setting that a problem names, and types its command.
func (n *node) obeySetting(p *health.Problem) {
	key, value, _ := strings.Cut(quoted(p.Advice), ": ")
	n.settings[key] = value
	n.configure()
	n.obey(p.Command)
}

// gone waits for the end of a problem.
func (n *node) gone(code health.Code, limit time.Duration) {
	n.await(string(code)+" ends", limit, func() bool { return n.problem(code) == nil })
	n.Logf("%s ends after %.1f s, limit %v", code, time.Since(n.since).Seconds(), limit)
	if n.inMetrics(code) ||
		!slices.ContainsFunc(n.logged("problem ends"), func(l logLine) bool { return l.Code == code }) {
		n.Errorf("the metrics or the log do not have the end of %s", code)
	}
}

// above checks that a cause stands above its effect.
func (n *node) above(cause, effect health.Code) {
	var codes []health.Code
	for _, p := range n.status("/ready").Problems {
		codes = append(codes, p.Code)
	}
	if i := slices.Index(codes, cause); i < 0 || i > slices.Index(codes, effect) {
		n.Errorf("%s is not above %s: %s", cause, effect, codes)
	}
}

func (n *node) wantReady(want int) {
	if status, body := n.get("/ready"); status != want {
		n.Errorf("/ready of %s is %d, want %d: %s", n.name, status, want, body)
	}
}

// browser is started at its first use, and ended by TestMain.
var browser = sync.OnceValue(func() context.Context {
	ctx, cancel := chromedp.NewExecAllocator(context.Background(), append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.DisableGPU, chromedp.Flag("no-sandbox", os.Geteuid() == 0), chromedp.WSURLReadTimeout(patience))...)
	ctx, _ = chromedp.NewContext(ctx)
	endBrowser = func() { chromedp.Cancel(ctx); cancel() }
	if err := chromedp.Do(ctx); err != nil {
		panic(err)
	}
	return ctx
})

var endBrowser = func() {}

// oneTab is held while a tab is open: one that is hidden asks for nothing.
var oneTab sync.Mutex

// inConsole returns what the overview says about the problems of a code.
func (n *node) inConsole(code health.Code) (text string) {
	oneTab.Lock()
	defer oneTab.Unlock()
	tab, cancel := chromedp.NewContext(browser())
	defer cancel()
	n.Must(chromedp.Do(tab, chromedp.Navigate("http://"+n.addr(1)+"/console/")))
	script := fmt.Sprintf(`{
		const key = document.querySelector('[type=password]')
		if (key && !key.value) { key.value = %q; key.form.requestSubmit() }
		[...document.querySelectorAll('[data-code=%s]')].map(e => e.innerText).join()
	}`, n.key, code)
	n.await(string(code)+" in the console", 0, func() bool {
		text, _ = chromedp.Run(tab, chromedp.Evaluate[string](script)) // it fails while the page loads
		return text != ""
	})
	return text
}
