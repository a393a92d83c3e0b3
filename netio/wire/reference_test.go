package wire

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"felix/wal/record"
)

// The tests in this file keep docs/reference/protocol in step with the codec.

// readReference returns the text of all pages of the reference, in the order of its index.
func readReference(t *testing.T) string {
	const dir = "../../docs/reference/protocol"
	index := string(mustRead(t, filepath.Join(dir, "README.md")))
	var text strings.Builder
	for _, link := range findAll(t, `\]\(([\w-]+\.md)\)`, index) {
		text.Write(mustRead(t, filepath.Join(dir, link[1])))
	}
	return text.String()
}

// findAll returns the submatches of every match of pattern. It fails the test if there is none, so
// that a change of format cannot turn a check off.
func findAll(t *testing.T, pattern, text string) [][]string {
	t.Helper()
	matches := regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1)
	if len(matches) == 0 {
		t.Fatalf("nothing matches %s", pattern)
	}
	return matches
}

// readCodecSource returns the source of the package without its tests. Constants cannot be listed
// in any other way.
func readCodecSource(t *testing.T) string {
	paths, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	var source strings.Builder
	for _, path := range paths {
		if !strings.HasSuffix(path, "_test.go") {
			source.Write(mustRead(t, path))
		}
	}
	return source.String()
}

func TestReferenceListsEveryConstant(t *testing.T) {
	page, source := readReference(t), readCodecSource(t)
	require := func(format string, args ...any) {
		t.Helper()
		if text := fmt.Sprintf(format, args...); !strings.Contains(page, text) {
			t.Errorf("docs/reference/protocol lacks %s", text)
		}
	}
	wordStart := regexp.MustCompile(`\B[A-Z]`)
	for _, m := range findAll(t, `\t(Flag|Feature)(\w+) +\w+ = (0x\w+)`, source) {
		value, err := strconv.ParseUint(m[3], 0, 32)
		if err != nil {
			t.Fatal(err)
		}
		digits := map[string]int{"Flag": 4, "Feature": 8}[m[1]]
		require("| `0x%0*X` | `%s`", digits, value, strings.ToUpper(wordStart.ReplaceAllString(m[2], "_$0")))
	}
	for _, m := range findAll(t, `\sSettle(\w+) +SettleOp = (\d+)`, source) {
		require("| %s | %s |", m[2], strings.ToLower(wordStart.ReplaceAllString(m[1], " $0")))
	}
	for _, m := range findAll(t, `\sCall(\w+) +CallKind = (\d+)`, source) {
		require("| %s | %s |", m[2], strings.ToLower(m[1]))
	}
	for _, m := range findAll(t, `\sReason\w+ += "(\w+)"`, source) {
		require("`%s`", m[1])
	}
	for code := Code(1); code.Known(); code++ {
		require("| %d | `%s` | `%s` |", code, code, code.DefaultRetry())
	}
	for class := RetryRetry; int(class) < len(retryNames); class++ {
		require("| %d | `%s` |", class, class)
	}
	for _, name := range refusalNames[1:] {
		require("%q", name)
	}
	// This covers the fields of nested objects, which the message tables do not list.
	for _, m := range findAll(t, `Field\((?:f, )?"(\w+)"`, source) {
		if !strings.Contains(page, "`"+m[1]+"?`") && !strings.Contains(page, `"`+m[1]+`":`) {
			require("`%s`", m[1])
		}
	}
}

// documentedFields returns the fields in the table row of a message or an abbreviation. The value
// is true for a required field.
func documentedFields(t *testing.T, page, firstCell string) map[string]bool {
	fields := make(map[string]bool)
	_, tables, _ := strings.Cut(page, "\n## JSON messages\n")
	cell := findAll(t, `(?m)^\| `+firstCell+`†? \| (.*?) \|`, tables)[0][1]
	for item := range strings.SplitSeq(cell, ", ") {
		name := strings.Trim(item, "`†")
		switch {
		case item == "none":
		case name == strings.ToUpper(name):
			maps.Copy(fields, documentedFields(t, page, name))
		default:
			fields[strings.TrimSuffix(name, "?")] = !strings.HasSuffix(name, "?")
		}
	}
	return fields
}

// setEveryField makes all optional fields of a message present. It leaves slices empty, unless an
// empty slice would be omitted.
func setEveryField(v reflect.Value) {
	switch p := v.Addr().Interface().(type) {
	case *Features:
		*p = FeatureSecondWord | FeatureInspect
	case *record.Start:
		p.Kind = record.StartOffset
	case *[]uint16:
		*p = []uint16{1}
	case *Extension:
		*p = Extension{HasRequestID: true, Body: []byte("1")}
	case *bool:
		*p = true
	case *string:
		if *p == "" { // some messages hold their type in a string
			*p = "x"
		}
	default:
		if v.CanUint() {
			v.SetUint(1)
		}
		if v.Kind() == reflect.Struct {
			for i := range v.NumField() {
				setEveryField(v.Field(i))
			}
		}
	}
}

// encodedFields returns the fields that the codec has for m, in the form of documentedFields. A
// field is required if the message cannot be parsed without it.
func encodedFields(t *testing.T, m Message) map[string]bool {
	setEveryField(reflect.ValueOf(m).Elem())
	var object map[string]json.RawMessage
	if err := json.Unmarshal(AppendMessage(nil, m)[HeaderBytes:], &object); err != nil {
		t.Fatal(err)
	}
	fields := make(map[string]bool)
	for name := range object {
		rest := maps.Clone(object)
		delete(rest, name)
		if _, isWrite := m.(interface{ Idempotency() *IdempotencyKey }); isWrite {
			delete(rest, "producer_id") // sequence is required only together with it
		}
		body, err := json.Marshal(rest)
		if err != nil {
			t.Fatal(err)
		}
		_, err = ParseMessage(body)
		fields[name] = err != nil
	}
	delete(fields, "type")
	return fields
}

func TestReferenceListsEveryMessageWithItsFields(t *testing.T) {
	page := readReference(t)
	for name, newMessage := range messageConstructors {
		t.Run(name, func(t *testing.T) {
			got, want := documentedFields(t, page, "`"+name+"`"), encodedFields(t, newMessage())
			if !maps.Equal(got, want) {
				t.Errorf("fields (true means required):\n page: %v\ncodec: %v", got, want)
			}
		})
	}
}

func TestReferenceJSONExamplesRoundTrip(t *testing.T) {
	decode := func(text string) (value any) {
		decoder := json.NewDecoder(strings.NewReader(text))
		decoder.UseNumber()
		if err := decoder.Decode(&value); err != nil {
			t.Fatalf("%s: %v", text, err)
		}
		return value
	}
	for _, example := range findAll(t, `(?m)^[<>] (\{.*(?:\n   .*)*)`, readReference(t)) {
		m, err := ParseMessage([]byte(example[1]))
		if _, unknown := m.(*Unknown); unknown || err != nil {
			t.Errorf("%s is not a known message: %v", example[1], err)
			continue
		}
		encoded := string(AppendMessage(nil, m)[HeaderBytes:])
		if !reflect.DeepEqual(decode(example[1]), decode(encoded)) {
			t.Errorf("%s is encoded as %s", example[1], encoded)
		}
	}
}

// reencodeExample decodes a frame and encodes it again. label follows "hex" in the page, and names
// a layout that the flags alone do not identify.
func reencodeExample(label string, h Header, body []byte) ([]byte, error) {
	switch kind := h.Flags.Kind(); {
	case h.IsHeartbeat():
		return AppendHeartbeat(nil), nil
	case label == "settle":
		settles, finished, err := ParseSettles(nil, body)
		return AppendSettles(nil, finished, settles), err
	case label == "cache-event":
		var event CacheEvent
		err := event.ParseFrame(h.Flags, body)
		return event.AppendFrame(nil), err
	case kind == FrameMessage:
		m, err := ParseMessage(body)
		if err != nil {
			return nil, err
		}
		return AppendMessage(nil, m), nil
	case kind == FramePublish:
		var publish Publish
		err := publish.Parse(h.Flags, body)
		return AppendPublish(nil, &publish), err
	case kind == FrameAck:
		var ack Ack
		err := ack.Parse(h.Flags, body)
		return AppendAck(nil, &ack), err
	case kind == FrameEvents:
		var events Events
		err := events.Parse(h.Flags, body)
		return AppendEvents(nil, &events), err
	case kind == FrameCall:
		var call Call
		err := call.Parse(body)
		return AppendCall(nil, &call), err
	case kind == FrameConsumer:
		var header ConsumerHeader
		err := header.Parse(body)
		return AppendConsumerHeader(nil, header), err
	}
	return nil, h.Flags.Err()
}

func TestReferenceHexExamplesRoundTrip(t *testing.T) {
	commentsAndSpace := regexp.MustCompile(`#.*|\s`)
	for _, block := range findAll(t, "```hex ?(.*)\n([^`]*)```", readReference(t)) {
		for example := range strings.SplitSeq(block[2], "\n\n") {
			frame, err := hex.DecodeString(commentsAndSpace.ReplaceAllString(example, ""))
			if err != nil {
				t.Fatalf("%s\n%v", example, err)
			}
			h, body, _, complete, err := SplitFrame(frame, MaxFrameBytes)
			if !complete {
				t.Fatalf("%s\nis not a complete frame: %v", example, err)
			}
			encoded, err := reencodeExample(block[1], h, body)
			if err != nil || !slices.Equal(encoded, frame) {
				t.Errorf("%s\nis encoded as %x: %v", example, encoded, err)
			}
		}
	}
}

func TestReferenceRoutingExamples(t *testing.T) {
	const shards = 12
	for _, row := range findAll(t, "\\| `\"(.*)\"` \\| `(\\w{16})` \\| (\\d+) \\| (\\d+) \\|", readReference(t)) {
		key := []byte(row[1])
		want := fmt.Sprintf("%016x %d %d", record.KeyHash(key),
			record.ShardOf(record.RoutingModulo, key, true, shards),
			record.ShardOf(record.RoutingJumpHash, key, true, shards))
		checkEqual(t, strings.Join(row[2:], " "), want)
	}
}
