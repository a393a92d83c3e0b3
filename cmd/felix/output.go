package main

import (
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"

	"felix/broker/api"
	"felix/client"
)

// isStructuredOutput reports whether the output format is machine-readable rather than a table.
func (a *app) isStructuredOutput() bool { return a.outputFormat != "table" && a.outputFormat != "wide" }

// printStructured writes value as a line of JSON or, for --output yaml, as YAML with the same
// fields in the same order.
func (a *app) printStructured(value any) error {
	if a.outputFormat != "yaml" {
		return newJSONEncoder(a.stdout).Encode(value)
	}
	text, err := json.Marshal(value)
	if err != nil {
		return err
	}
	var document yaml.Node // JSON is valid YAML, so only the style needs to change
	if err := yaml.Unmarshal(escapeForYAML(text), &document); err != nil {
		return err
	}
	var plain func(n *yaml.Node)
	plain = func(n *yaml.Node) {
		if !needsYAMLQuotes(n.Value) {
			n.Style = 0
		}
		for _, inner := range n.Content {
			plain(inner)
		}
	}
	plain(&document)
	encoder := yaml.NewEncoder(a.stdout)
	encoder.SetIndent(2)
	return errors.Join(encoder.Encode(&document), encoder.Close())
}

// escapeForYAML escapes the characters of a JSON text that a YAML parser would reject or, like
// U+0085, treat as a line break.
func escapeForYAML(text []byte) []byte {
	escaped := make([]byte, 0, len(text))
	for _, r := range string(text) {
		if r <= 0xffff && !unicode.IsPrint(r) {
			escaped = fmt.Appendf(escaped, `\u%04x`, r)
		} else {
			escaped = utf8.AppendRune(escaped, r)
		}
	}
	return escaped
}

// yaml11ScalarPattern matches the booleans and base-60 numbers that exist only in YAML 1.1.
var yaml11ScalarPattern = regexp.MustCompile(`^((?i:y|yes|n|no|on|off)|[-+]?\d[\d_]*(:[0-5]?\d)+(\.[\d_]*)?)$`)

// needsYAMLQuotes reports whether s must stay in double quotes so that every YAML parser reads it
// as the same string. It covers only the cases that the YAML encoder does not quote by itself.
func needsYAMLQuotes(s string) bool {
	unprintable := func(r rune) bool { return r != '\n' && !unicode.IsPrint(r) }
	return strings.ContainsFunc(s, unprintable) || yaml11ScalarPattern.MatchString(s)
}

// printDataOrText writes value if the output format is machine-readable, and the formatted message
// otherwise.
func (a *app) printDataOrText(value any, format string, args ...any) error {
	if a.isStructuredOutput() {
		return a.printStructured(value)
	}
	_, err := fmt.Fprintf(a.stdout, format, args...)
	return err
}

// listOutputFormats are the output formats that printList supports.
const listOutputFormats = "table wide json yaml csv"

// printList writes list as JSON, YAML, CSV or a table. CSV has the same fields as JSON. The last
// wideColumns columns of the table appear only with --output wide. Instead of an empty table, it prints
// emptyMessage to standard error.
func printList[T any](
	a *app, cmd *cobra.Command, list []T, emptyMessage string, head []string, wideColumns int, row func(T) []string,
) error {
	noHeaders, _ := cmd.Flags().GetBool("no-headers") // false if cmd has no such flag
	if a.outputFormat == "csv" {
		w := csv.NewWriter(a.stdout)
		if !noHeaders {
			names, _ := flattenToCSVColumns("", reflect.TypeFor[T](), reflect.Value{})
			w.Write(orderCSVColumns(names, names))
		}
		for _, one := range list {
			names, values := flattenToCSVColumns("", reflect.TypeFor[T](), reflect.ValueOf(one))
			w.Write(orderCSVColumns(names, values))
		}
		w.Flush()
		return w.Error() // includes errors from earlier writes
	}
	if a.isStructuredOutput() {
		return a.printStructured(list)
	}
	if len(list) == 0 {
		_, err := fmt.Fprintln(a.stderr, emptyMessage)
		return err
	}
	shown := len(head)
	if a.outputFormat != "wide" {
		shown -= wideColumns
	}
	var rows [][]string
	for _, one := range list {
		rows = append(rows, row(one)[:shown])
	}
	head = head[:shown]
	if noHeaders {
		head = nil
	}
	return printTable(a.stdout, head, rows)
}

// appendedCSVColumns come last, in this order, so that older columns keep their positions for scripts.
var appendedCSVColumns = []string{
	"tiering_enabled", "tiering_local_max_age_seconds", "tiering_local_max_size_bytes", "contents_tiered_bytes",
	"contents_last_offset",
}

// orderCSVColumns returns the cells of the named columns with those of appendedCSVColumns at the end.
func orderCSVColumns(names, cells []string) (row []string) {
	for i, name := range names {
		if !slices.Contains(appendedCSVColumns, name) {
			row = append(row, cells[i])
		}
	}
	for _, name := range appendedCSVColumns {
		if i := slices.Index(names, name); i >= 0 {
			row = append(row, cells[i])
		}
	}
	return row
}

// flattenToCSVColumns returns the CSV column names and values for type t. Names come from JSON
// tags, and the fields of a nested struct are prefixed with that struct's name. If v is the zero
// Value, all values are empty.
func flattenToCSVColumns(name string, t reflect.Type, v reflect.Value) (names, values []string) {
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
		if v.IsValid() {
			v = v.Elem()
		}
	}
	if t == reflect.TypeFor[time.Time]() {
		text := ""
		if v.IsValid() && !v.IsZero() {
			text = v.Interface().(time.Time).Format(time.RFC3339Nano)
		}
		return []string{name}, []string{text}
	}
	if t.Kind() != reflect.Struct {
		text := ""
		if v.IsValid() {
			text = fmt.Sprint(v.Interface())
		}
		return []string{name}, []string{text}
	}
	for i := range t.NumField() {
		if t.Field(i).Type.Kind() == reflect.Slice {
			continue // a slice does not fit in a CSV cell
		}
		field, _, _ := strings.Cut(t.Field(i).Tag.Get("json"), ",")
		if name != "" {
			field = name + "_" + field
		}
		var inner reflect.Value
		if v.IsValid() {
			inner = v.Field(i)
		}
		n, x := flattenToCSVColumns(field, t.Field(i).Type, inner)
		names, values = append(names, n...), append(values, x...)
	}
	return names, values
}

// newJSONEncoder returns an encoder that does not escape <, > and &, because the output is not
// embedded in HTML.
func newJSONEncoder(w io.Writer) *json.Encoder {
	encoder := json.NewEncoder(w)
	encoder.SetEscapeHTML(false)
	return encoder
}

// printTable writes rows in aligned columns, below a header row unless head is empty.
func printTable(w io.Writer, head []string, rows [][]string) error {
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	if len(head) > 0 {
		fmt.Fprintln(table, strings.Join(head, "\t"))
	}
	for _, row := range rows {
		fmt.Fprintln(table, strings.Join(row, "\t"))
	}
	return table.Flush()
}

// pluralize formats n with a noun, as in "1 record" or "200,000 records".
func pluralize(n int, noun string) string { return pluralizeIrregular(n, noun, noun+"s") }

// pluralizeIrregular is like pluralize with explicit singular and plural forms.
func pluralizeIrregular(n int, singular, plural string) string {
	if n == 1 {
		return "1 " + singular
	}
	return humanize.Comma(int64(n)) + " " + plural
}

// formatBytes formats a size with a binary unit, such as "1.5 MiB".
func formatBytes(n int64) string { return humanize.IBytes(uint64(n)) }

// formatDuration formats a duration with three significant digits.
func formatDuration(d time.Duration) string {
	switch {
	case d >= 100*time.Second:
		return d.Round(time.Second).String()
	case d >= time.Second:
		return fmt.Sprintf("%.3g s", d.Seconds())
	case d >= time.Millisecond:
		return fmt.Sprintf("%.3g ms", float64(d)/float64(time.Millisecond))
	}
	return fmt.Sprintf("%.3g us", float64(d)/float64(time.Microsecond))
}

// A receivedRecord is the JSON output for a received record.
type receivedRecord struct {
	Stream string        `json:"stream"`
	Shard  uint32        `json:"shard"`
	Offset client.Offset `json:"offset"`
	api.RecordContent
}

func newReceivedRecord(m *client.Msg) receivedRecord {
	content := api.NewRecordContent(m.Key, m.Headers.AllBytes(), m.Data)
	content.NullPayload = m.IsNull
	if !m.Timestamp.IsZero() {
		content.TimestampMillis = new(m.Timestamp.UnixMilli())
	}
	return receivedRecord{m.Stream, m.Shard, m.Offset, content}
}
