package felix

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"felix/replicate"
)

// TestDocuments holds the generated documents against what the code says.
func TestDocuments(t *testing.T) {
	for file, want := range map[string]string{
		"docs/limits.md":  limitsDocument(),
		"docs/metrics.md": metricsDocument(t),
	} {
		if *update {
			if err := os.WriteFile(file, []byte(want), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		if have, err := os.ReadFile(file); err != nil || string(have) != want {
			t.Errorf("%s is not what the code says; go test -run Documents -update . writes it (%v)", file, err)
		}
	}
}

// limitsDocument lists the limits that somebody can come up against.
func limitsDocument() string {
	var b strings.Builder
	b.WriteString(`# Limits

Everything a client can make the broker hold, wait for or do has a bound, and says so there. Acked publishes are refused with
what to do next; publishes without ack wait, and QUIC flow control paces their publisher. The [metrics](metrics.md) count each of
these; ` + "`GET /v1/tenants/T/quota`" + ` on the admin listener shows a tenant's quota, ` + "`PUT`" + ` changes it.

Where there is no [setting](settings.md), a program that embeds a broker sets the field of ` + "`felix.Config`" + `.

| limit | default | bounds | at the bound | set by |
|---|---|---|---|---|
`)
	for _, l := range allLimits {
		if l.AtBound == "" {
			continue
		}
		by := "fixed"
		if l.Key != "" {
			by = "`" + l.Key + "`"
		} else if l.Field != "" {
			by = "`Config." + l.Field + "`"
		}
		standard := l.DefaultText()
		if _, err := strconv.Atoi(standard); err == nil {
			standard += " " + l.Unit
		}
		fmt.Fprintf(&b, "| %s | %s | %s | %s | %s |\n", l.What, standard, l.Bounds(), l.AtBound, by)
	}
	return b.String()
}

// metricsDocument lists the metrics of a running broker. Dashboards and alarms are made of their names.
func metricsDocument(t *testing.T) string {
	b := mustStart(t, Config{Cores: 1, DataDir: t.TempDir()})
	ctx := testContext(t)
	for _, config := range []StreamConfig{{Name: "orders", Durable: true}, {Name: "sessions", Kind: replicate.KindCache}} {
		if err := b.CreateStream(ctx, config); err != nil {
			t.Fatal(err)
		}
	}
	orders, err := b.Catalog().Stream(DefaultName, DefaultName, "orders")
	if err == nil {
		err = replicate.AskGroupsOffCore(ctx, orders.Shards, []*replicate.GroupRequest{{Op: replicate.GroupSeek, Group: "mail"}})
	}
	if err != nil {
		t.Fatal(err)
	}
	samples := b.samples()
	for !slices.ContainsFunc(samples, func(s sample) bool { return s.name == "felix_sub_lag_records_max" }) {
		samples = b.samples() // it is left out when the loops have no time
	}
	f := newFleet(t, "a", "b")
	f.fill(f.dial("a"), 0, 1)
	f.stop("b")
	f.await("a stream has trouble", func() bool {
		return slices.ContainsFunc(f.brokers["a"].samples(), func(s sample) bool {
			return strings.Contains(s.name, "stream_trouble")
		})
	})
	samples = append(samples, slices.DeleteFunc(f.brokers["a"].samples(), func(s sample) bool {
		return !strings.HasPrefix(s.name, "felix_cluster_")
	})...)
	samples = append(samples,
		sample{name: appendDuration, help: "how long groups took that were only written"},
		sample{name: syncDuration, help: "how long groups took that were written and synced, and syncs alone"},
	)
	var rows []string
	// The values of other labels are words of ours.
	value := regexp.MustCompile(
		`(core|lane|tenant|namespace|stream|group|cache|shard|version|backend|node|trouble)="[^"]*"`)
	for _, s := range samples {
		family, labels, _ := strings.Cut(s.name, "{")
		if labels != "" {
			labels = "{" + value.ReplaceAllString(labels, "$1")
		}
		kind := "gauge"
		switch {
		case family == appendDuration || family == syncDuration:
			kind = "histogram"
		case strings.HasSuffix(family, "_total") || strings.HasSuffix(family, "_sum") || strings.HasSuffix(family, "_count"):
			kind = "counter"
		}
		if s.help == "" {
			t.Errorf("%s has no help", s.name)
		}
		rows = append(rows, fmt.Sprintf("| `%s%s` | %s | %s |\n", family, labels, kind, s.help))
	}
	slices.Sort(rows)
	return `# Metrics

` + "`GET /metrics`" + ` on the admin listener answers in Prometheus text. Every name stays: dashboards and alarms are made of them.
The ` + "`go_`" + ` and ` + "`process_`" + ` metrics of a Go process are there as well.

| metric | kind | what it counts |
|---|---|---|
` + strings.Join(slices.Compact(rows), "")
}

// TestLinks follows every link from one document to another.
func TestLinks(t *testing.T) {
	link := regexp.MustCompile(`\]\(([^):#]+)[^):]*\)`)
	files, err := filepath.Glob("docs/*.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range append(files, "README.md", "BUILD.md") {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, found := range link.FindAllSubmatch(text, -1) {
			target, fromRoot := strings.CutPrefix(string(found[1]), "/")
			if !fromRoot {
				target = filepath.Join(filepath.Dir(file), target)
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s: %v", file, err)
			}
		}
	}
}
