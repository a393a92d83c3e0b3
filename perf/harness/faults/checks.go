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

// This file checks that every interface reports a problem: /ready, metrics, the log, felix doctor,
// felix top and the console.

var httpClient = http.Client{Timeout: waitSlack, Transport: &http.Transport{DisableKeepAlives: true}}

func (n *node) get(path string) (status int, body []byte) {
	request, err := http.NewRequest(http.MethodGet, "http://"+n.addr(1)+path, nil)
	n.Must(err)
	request.Header.Set("Authorization", "Bearer "+n.key)
	response, err := httpClient.Do(request)
	n.Must(err)
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	n.Must(err)
	return response.StatusCode, body
}

// status fetches and decodes /ready or /v1/status.
func (n *node) status(path string) (s health.Status) {
	_, body := n.get(path)
	n.Must(json.Unmarshal(body, &s))
	return s
}

// problem returns the first problem in /ready that has the given code, or nil.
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

// startTimer records the current time as the start of a fault or of its remediation.
func (s *deployment) startTimer() { s.timerStart = time.Now() }

// expectProblem waits for a problem with the given code, and checks that every interface reports it
// and that its text contains name. limit is the documented detection time of the problem.
func (n *node) expectProblem(code health.Code, name string, limit time.Duration) (p *health.Problem) {
	if _, ok := n.allowed[code]; !ok {
		n.allowed[code] = name
	}
	n.await(string(code)+" is in /ready", limit, func() bool { p = n.problem(code); return p != nil })
	began := time.Now()
	for _, l := range n.logLines("problem begins") { // may precede the wait
		if l.Code == code && l.Time.After(n.timerStart) && l.Time.Before(began) {
			began = l.Time
		}
	}
	n.Logf("%s reported after %.1f s, limit %v: %s\n%s\n%s\n$ %s", code, began.Sub(n.timerStart).Seconds(), limit, p.Description,
		p.Impact, p.Advice, p.SuggestedCommand)
	// exits with 1 if urgent
	doctor, _ := n.shell("felix doctor --only " + string(code)).CombinedOutput()
	live, _ := n.get("/live")
	for source, ok := range map[string]bool{
		"/ready":  strings.Contains(p.Description, name),
		"/live":   live == http.StatusOK,
		"metrics": n.inMetrics(code),
		"log":     slices.ContainsFunc(n.logLines("problem begins"), func(l logLine) bool { return l.Code == code }),
		"doctor":  strings.Contains(string(doctor), string(code)) && strings.Contains(string(doctor), name),
		"top":     regexp.MustCompile(`(?m)^[●▲].*` + regexp.QuoteMeta(name)).MatchString(n.run("felix top --once")),
		"console": strings.Contains(n.consoleText(code), name),
	} {
		if !ok {
			n.Errorf("%s does not correctly report %s for %s", source, code, name)
		}
	}
	return p
}

// remediate starts the timer and runs a command exactly as a problem suggested it.
func (n *node) remediate(line string) string {
	n.startTimer()
	return n.run(line)
}

// lastQuoted returns the last backquoted part of text.
func lastQuoted(text string) string {
	parts := strings.Split(text, "`")
	return parts[max(len(parts)-2, 0)]
}

// remediateSetting applies the setting that the problem's advice names, and runs its command.
func (n *node) remediateSetting(p *health.Problem) {
	key, value, _ := strings.Cut(lastQuoted(p.Advice), ": ")
	n.settings[key] = value
	n.writeConfig()
	n.remediate(p.SuggestedCommand)
}

// expectResolved waits until the problem disappears, and checks that the metrics and the log agree.
func (n *node) expectResolved(code health.Code, limit time.Duration) {
	n.await(string(code)+" is resolved", limit, func() bool { return n.problem(code) == nil })
	n.Logf("%s resolved after %.1f s, limit %v", code, time.Since(n.timerStart).Seconds(), limit)
	if n.inMetrics(code) ||
		!slices.ContainsFunc(n.logLines("problem ends"), func(l logLine) bool { return l.Code == code }) {
		n.Errorf("the metrics or the log do not show %s as resolved", code)
	}
}

// expectOrder checks that /ready lists a cause before its effect.
func (n *node) expectOrder(cause, effect health.Code) {
	var codes []health.Code
	for _, p := range n.status("/ready").Problems {
		codes = append(codes, p.Code)
	}
	if i := slices.Index(codes, cause); i < 0 || i > slices.Index(codes, effect) {
		n.Errorf("%s is not listed before %s: %s", cause, effect, codes)
	}
}

func (n *node) expectReadyStatus(want int) {
	if status, body := n.get("/ready"); status != want {
		n.Errorf("/ready of %s is %d, want %d: %s", n.name, status, want, body)
	}
}

// browser starts Chromium on first use. closeBrowser stops it.
var browser = sync.OnceValue(func() context.Context {
	ctx, cancel := chromedp.NewExecAllocator(context.Background(), append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.DisableGPU, chromedp.Flag("no-sandbox", os.Geteuid() == 0), chromedp.WSURLReadTimeout(waitSlack))...)
	ctx, _ = chromedp.NewContext(ctx)
	closeBrowser = func() { chromedp.Cancel(ctx); cancel() }
	if err := chromedp.Do(ctx); err != nil {
		panic(err)
	}
	return ctx
})

var closeBrowser = func() {}

// tabMu allows only one open tab at a time, because the console does not poll in a hidden tab.
var tabMu sync.Mutex

// consoleText returns the text that the console's overview shows for problems with the given code.
func (n *node) consoleText(code health.Code) (text string) {
	tabMu.Lock()
	defer tabMu.Unlock()
	tab, cancel := chromedp.NewContext(browser())
	defer cancel()
	n.Must(chromedp.Do(tab, chromedp.Navigate("http://"+n.addr(1)+"/console/")))
	script := fmt.Sprintf(`{
		const key = document.querySelector('[type=password]')
		if (key && !key.value) { key.value = %q; key.form.requestSubmit() }
		[...document.querySelectorAll('[data-code=%s]')].map(e => e.innerText).join()
	}`, n.key, code)
	n.await(string(code)+" is in the console", 0, func() bool {
		// fails while the page loads
		text, _ = chromedp.Run(tab, chromedp.Evaluate[string](script))
		return text != ""
	})
	return text
}
