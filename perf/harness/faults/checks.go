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

var httpClient = http.Client{Timeout: extraWaitTime, Transport: &http.Transport{DisableKeepAlives: true}}

func (n *node) adminGet(path string) (status int, body []byte) {
	request, err := http.NewRequest(http.MethodGet, "http://"+n.listenAddr(1)+path, nil)
	n.Must(err)
	request.Header.Set("Authorization", "Bearer "+n.operatorAPIKey)
	response, err := httpClient.Do(request)
	n.Must(err)
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	n.Must(err)
	return response.StatusCode, body
}

// fetchStatus fetches and decodes /ready or /v1/status.
func (n *node) fetchStatus(path string) (s health.Status) {
	_, body := n.adminGet(path)
	n.Must(json.Unmarshal(body, &s))
	return s
}

// findProblem returns the first problem in /ready that has the given code, or nil.
func (n *node) findProblem(code health.Code) *health.Problem {
	for _, p := range n.fetchStatus("/ready").Problems {
		if p.Code == code {
			return &p
		}
	}
	return nil
}

func (n *node) metricsReportProblem(code health.Code) bool {
	_, text := n.adminGet("/metrics")
	return regexp.MustCompile(fmt.Sprintf(`(?m)^felix_problem\{code=%q,.*\} [1-9]`, code)).Match(text)
}

// startFaultTimer records the current time as the start of a fault or of its remediation.
func (s *deployment) startFaultTimer() { s.faultTimerStart = time.Now() }

// expectProblem waits for a health problem with the given code. It checks that /ready, the metrics,
// the log, the CLI and the console all report the problem, and that its description contains
// wantText. limit is the documented detection time of the problem.
func (n *node) expectProblem(code health.Code, wantText string, limit time.Duration) (p *health.Problem) {
	if _, ok := n.allowedProblems[code]; !ok {
		n.allowedProblems[code] = wantText
	}
	n.await(string(code)+" is in /ready", limit, func() bool { p = n.findProblem(code); return p != nil })
	began := time.Now()
	for _, l := range n.logLines("problem begins") { // may precede the wait
		if l.Code == code && l.Time.After(n.faultTimerStart) && l.Time.Before(began) {
			began = l.Time
		}
	}
	n.Logf("%s reported after %.1f s, limit %v: %s\n%s\n%s\n$ %s", code, began.Sub(n.faultTimerStart).Seconds(),
		limit, p.Description,
		p.Impact, p.Advice, p.SuggestedCommand)
	doctor, doctorErr := n.shellCommand("felix doctor --only " + string(code)).CombinedOutput()
	live, _ := n.adminGet("/live")
	for source, ok := range map[string]bool{
		"/ready":  strings.Contains(p.Description, wantText),
		"/live":   live == http.StatusOK,
		"metrics": n.metricsReportProblem(code),
		"log":     slices.ContainsFunc(n.logLines("problem begins"), func(l logLine) bool { return l.Code == code }),
		"doctor": doctorErr != nil && strings.Contains(string(doctor), string(code)) &&
			strings.Contains(string(doctor), wantText),
		"top":     regexp.MustCompile(`(?m)^[●▲].*` + regexp.QuoteMeta(wantText)).MatchString(n.runShell("felix top --once")),
		"console": strings.Contains(n.consoleProblemText(code), wantText),
	} {
		if !ok {
			n.Errorf("%s does not correctly report %s for %s", source, code, wantText)
		}
	}
	return p
}

// runRemediation starts the fault timer, runs a shell command that a problem report suggested, and
// returns the command's output. It confirms the deletion of records, as the operator would.
func (n *node) runRemediation(line string) string {
	for _, command := range []string{"felix stream trim", "felix stream set", "felix storage resume-retention"} {
		line = strings.Replace(line, command, command+" --yes", 1)
	}
	n.startFaultTimer()
	return n.runShell(line)
}

// lastBackquotedText returns the last backquoted part of text.
func lastBackquotedText(text string) string {
	parts := strings.Split(text, "`")
	return parts[max(len(parts)-2, 0)]
}

// applyAdvisedSetting writes the setting from p.Advice to the broker's configuration file, and runs
// p.SuggestedCommand.
func (n *node) applyAdvisedSetting(p *health.Problem) {
	key, value, _ := strings.Cut(lastBackquotedText(p.Advice), ": ")
	n.settings[key] = value
	n.writeConfig()
	n.runRemediation(p.SuggestedCommand)
}

// expectResolved waits until the problem disappears, and checks that the metrics and the log agree.
func (n *node) expectResolved(code health.Code, limit time.Duration) {
	n.await(string(code)+" is resolved", limit, func() bool { return n.findProblem(code) == nil })
	n.Logf("%s resolved after %.1f s, limit %v", code, time.Since(n.faultTimerStart).Seconds(), limit)
	if n.metricsReportProblem(code) ||
		!slices.ContainsFunc(n.logLines("problem ends"), func(l logLine) bool { return l.Code == code }) {
		n.Errorf("the metrics or the log do not show %s as resolved", code)
	}
}

// expectProblemOrder checks that /ready lists a cause before its effect.
func (n *node) expectProblemOrder(cause, effect health.Code) {
	var codes []health.Code
	for _, p := range n.fetchStatus("/ready").Problems {
		codes = append(codes, p.Code)
	}
	if i := slices.Index(codes, cause); i < 0 || i > slices.Index(codes, effect) {
		n.Errorf("%s is not listed before %s: %s", cause, effect, codes)
	}
}

func (n *node) expectReadyStatus(want int) {
	if status, body := n.adminGet("/ready"); status != want {
		n.Errorf("/ready of %s is %d, want %d: %s", n.name, status, want, body)
	}
}

// browserContext starts Chromium on first use. closeBrowser stops it.
var browserContext = sync.OnceValue(func() context.Context {
	ctx, cancel := chromedp.NewExecAllocator(context.Background(), append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.DisableGPU, chromedp.Flag("no-sandbox", os.Geteuid() == 0), chromedp.WSURLReadTimeout(extraWaitTime))...)
	ctx, _ = chromedp.NewContext(ctx)
	closeBrowser = func() { chromedp.Cancel(ctx); cancel() }
	if err := chromedp.Do(ctx); err != nil {
		panic(err)
	}
	return ctx
})

var closeBrowser = func() {}

// browserTabMu allows only one open tab at a time, because the console does not poll in a hidden tab.
var browserTabMu sync.Mutex

// consoleProblemText returns the text that the console's overview shows for problems with the given
// code.
func (n *node) consoleProblemText(code health.Code) (text string) {
	browserTabMu.Lock()
	defer browserTabMu.Unlock()
	tab, cancel := chromedp.NewContext(browserContext())
	defer cancel()
	n.Must(chromedp.Do(tab, chromedp.Navigate("http://"+n.listenAddr(1)+"/console/")))
	script := fmt.Sprintf(`{
		const key = document.querySelector('[type=password]')
		if (key && !key.value) { key.value = %q; key.form.requestSubmit() }
		[...document.querySelectorAll('[data-code=%s]')].map(e => e.innerText).join()
	}`, n.operatorAPIKey, code)
	n.await(string(code)+" is in the console", 0, func() bool {
		// fails while the page loads
		text, _ = chromedp.Run(tab, chromedp.Evaluate[string](script))
		return text != ""
	})
	return text
}
