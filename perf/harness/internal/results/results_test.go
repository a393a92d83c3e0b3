package results

import (
	"encoding/xml"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func readText(t *testing.T, text string) (Set, error) {
	file := filepath.Join(t.TempDir(), "results")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return Read(file)
}

func TestReportUsesLatestResultsAndShowsProblems(t *testing.T) {
	set, err := readText(t, `{"row":"zstd","system":"felix","values":{"stored_per_byte":1}}
{"row":"zstd","system":"kafka","values":{"stored_per_byte":0.2,"sent_per_byte":0.2}}
{"row":"zstd","system":"felix","values":{"stored_per_byte":0.22,"sent_per_byte":0.3}}
{"row":"growing","system":"felix","problem":"too slow","values":{"device_per_byte":1.2}}
{"row":"curve/1","system":"nats","values":{"offered_per_sec":1000},"delivery_us":{"p50":1000,"p99":2000}}
{"row":"curve/2","system":"nats","problem":"behind","values":{"offered_per_sec":2000},"delivery_us":{"p50":1e9}}
{"row":"curve/3","system":"nats","problem":"failed"}
`)
	if err != nil {
		t.Fatal(err)
	}
	if err := xml.Unmarshal([]byte(set.Chart()), new(struct{})); err != nil {
		t.Error(err)
	}
	output := set.Markdown() + set.Chart()
	for _, want := range []string{
		"| felix, fsync | – | – | – | – | 0.22 | 0.3 |",
		"| Kafka, no fsync | – | – | – | – | 0.2 | 0.2 |",
		"| 1.2 | – | – | **too slow** |",
		`<circle cx="260" cy="294" r="4" fill="#56b4e9"/><circle cx="450" cy="70" r="4" fill="#fff"/></g>`,
	} {
		if !strings.Contains(output, want) {
			t.Errorf("%q is missing in\n%s", want, output)
		}
	}
}

func TestReadNamesTruncatedLine(t *testing.T) {
	if _, err := readText(t, "{}\n{\"row\":"); err == nil || !strings.Contains(err.Error(), "line 2") {
		t.Errorf("got %v, want an error for line 2", err)
	}
}
