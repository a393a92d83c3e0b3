package monitoring

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/client"
)

// startCluster starts three brokers that each accept at most maxClients connections.
func startCluster(t *testing.T, maxClients int) (brokers []*broker.Broker) {
	store := broker.ObjectStoreConfig{URL: "file://" + t.TempDir()}
	for i := range 3 {
		config := broker.Config{Cores: 1, DataDir: t.TempDir(), Admin: "127.0.0.1:0", ObjectStore: store}
		config.Log.SegmentBytes, config.Limits.Connections = 1<<20, maxClients
		if i > 0 {
			token, err := brokers[0].Invite()
			must(t, err)
			config.Cluster.Join = filepath.Join(t.TempDir(), "token")
			must(t, os.WriteFile(config.Cluster.Join, []byte(token), 0o600))
		}
		b, err := broker.Start(t.Context(), config)
		must(t, err)
		t.Cleanup(func() { b.Close() })
		brokers = append(brokers, b)
	}
	return brokers
}

// startPrometheus starts a Prometheus that scrapes the brokers with the committed rules, and returns its address.
func startPrometheus(t *testing.T, brokers []*broker.Broker) string {
	var targets []string
	for _, b := range brokers {
		targets = append(targets, b.AdminAddr().String())
	}
	config := withRules(t, object{"scrape_configs": []object{
		{"job_name": "bus", "scrape_interval": "1s", "static_configs": []object{{"targets": targets}}},
	}})
	cmd := program(t, "prometheus", "--config.file", config, "--storage.tsdb.path", t.TempDir(),
		"--web.listen-address=127.0.0.1:0")
	log, err := cmd.StderrPipe()
	must(t, err)
	must(t, cmd.Start())
	t.Cleanup(func() { cmd.Wait() })
	output, listening := "", regexp.MustCompile(`"Listening on".* address=(\S+)`)
	for lines := bufio.NewScanner(log); lines.Scan(); output += lines.Text() + "\n" {
		if found := listening.FindStringSubmatch(lines.Text()); found != nil {
			go io.Copy(io.Discard, log)
			return found[1]
		}
	}
	t.Fatal("Prometheus has ended: ", output)
	return ""
}

// hasData returns an error unless the query yields a number.
func hasData(prometheus, query string) error {
	query = strings.NewReplacer("$job", "bus", "$__rate_interval", "1m").Replace(query)
	response, err := http.PostForm("http://"+prometheus+"/api/v1/query", url.Values{"query": {query}})
	if err != nil {
		return err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err == nil && !regexp.MustCompile(`"value":\[[\d.]+,"\d`).Match(body) {
		err = fmt.Errorf("%s has no data: %s", query, body)
	}
	return err
}

func TestPrometheusScrapesACluster(t *testing.T) {
	program(t, "prometheus") // skips before the cluster starts
	const maxClients = 8
	brokers := startCluster(t, maxClients)
	prometheus, ctx := startPrometheus(t, brokers), t.Context()
	dial := func() (*client.Client, error) {
		c, err := client.Dial(ctx, brokers[0].Addr().String(), client.WithCAFile(brokers[0].CAFile()))
		if err == nil {
			t.Cleanup(func() { c.Close() })
		}
		return c, err
	}
	c, err := dial()
	must(t, err)
	await := func(query string) {
		t.Helper()
		for began := time.Now(); hasData(prometheus, query) != nil; <-time.After(100 * time.Millisecond) {
			if _, err := c.Publish(ctx, "orders", []byte("x")); time.Since(began) > time.Minute {
				t.Fatal(hasData(prometheus, query), "; the last publish: ", err)
			}
		}
	}
	await("sum(up) == 3")
	await(`sum(felix_stream_in_records_per_second{stream="orders"}) > 0`)
	must(t, c.Cache("sessions").Put(ctx, "key", nil, 0))
	g, err := c.Group("orders", "mail")
	must(t, err)
	defer g.Close()
	for _, err := range g.Messages(ctx) {
		must(t, err)
		break
	}
	await("felix_group_depth")
	for _, row := range dashboardRows {
		for _, p := range row.panels {
			await(p.query)
		}
	}
	for _, b := range brokers {
		var text bytes.Buffer
		b.WriteMetrics(&text)
		promtool(t, &text, "check", "metrics")
	}

	// A real problem of one broker is reported by all three, but fires only one alert.
	await(`absent(ALERTS{severity="critical"})`)
	for range maxClients {
		dial() // the last connections are rejected
	}
	await(`count(felix_problem{code="near-limit", severity="act-now"} > 0) == 3`)
	await(`count(ALERTS{alertname="FelixNearLimit", severity="critical", alertstate="firing"}) == 1`)
}
