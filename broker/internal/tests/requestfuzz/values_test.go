package requestfuzz

import (
	"bytes"
	"fmt"
	"math"
	"strings"

	"felix/broker/internal/shard"
	"felix/core/compat"
	"felix/wal/record"
)

// A fieldKind groups the fields that have the same extremes.
type fieldKind int

const (
	callerField fieldKind = iota
	switchField           // a boolean, an enumeration or the presence of an optional field
	numberField
	nameField // text that identifies an object or selects an option
	dataField // a key, a value or a payload
	listField
	paddingField // content that the broker ignores
)

// A field is one decision that was made while a request was built.
type field struct {
	name         string
	kind         fieldKind
	alternatives int
	choice       int
}

func (f field) isExtreme() bool { return f.choice != 0 }

// A generator builds the values of one request from a list of choices.
type generator struct {
	choices []byte  // one for each field; missing choices are 0
	fields  []field // the decisions so far
	// spareBytes is the size that long values may still take. It keeps the request within a frame.
	spareBytes   int
	overrides    map[string]any // replaces entries of validValues
	alsoRequired string         // a field that only the current request requires
	notRequired  string         // an entry of requiredFields that the current request does not require
	// serialNumber differs between requests, so that an idempotent write is not a duplicate.
	serialNumber int
}

// pick returns the choice for the next field, which is below alternatives.
func (g *generator) pick(name string, kind fieldKind, alternatives int) int {
	choice := 0
	if len(g.fields) < len(g.choices) {
		choice = int(g.choices[len(g.fields)]) % alternatives
	}
	g.fields = append(g.fields, field{name, kind, alternatives, choice})
	return choice
}

// describeChoices lists the choices that are not 0.
func (g *generator) describeChoices() string {
	var words []string
	for _, f := range g.fields {
		if f.isExtreme() {
			words = append(words, fmt.Sprintf("%s=%d", f.name, f.choice))
		}
	}
	return "[" + strings.Join(words, " ") + "]"
}

// take returns how many of count elements fit into the request, and reserves their size.
func (g *generator) take(count, elementBytes int) int {
	count = min(count, g.spareBytes/elementBytes)
	g.spareBytes -= count * elementBytes
	return count
}

// validValue returns the valid value of the named field, or fallback if the tables have no value of
// that type.
func validValue[T any](g *generator, name string, fallback T) T {
	for _, table := range []map[string]any{g.overrides, validValues} {
		if value, ok := table[name].(T); ok {
			return value
		}
	}
	return fallback
}

// extremeNumbers has the broker's usual limits and the limits of the integer types.
var extremeNumbers = []uint64{
	math.MaxUint64, 10_000, 1024, 0, 200, 1000, 1 << 16, 1 << 24, math.MaxInt32, math.MaxUint32, math.MaxInt64,
}

func (g *generator) number(name string) uint64 {
	choice := g.pick(name, numberField, 1+len(extremeNumbers))
	if choice == 0 {
		return uint64(validValue(g, name, 1))
	}
	return extremeNumbers[choice-1]
}

// flag returns a boolean whose valid value is true unless the tables have another value.
func (g *generator) flag(name string) bool {
	return validValue(g, name, true) != (g.pick(name, switchField, 2) == 1)
}

// extremeTexts lists long values as a unit and its number of repetitions. The escaped size of the
// unit limits the repetitions to the size of the request.
var extremeTexts = []struct {
	unit                string
	count, escapedBytes int
}{
	{"a", math.MaxInt, 2},
	{"k", shard.MaxKeyBytes - 64, 2},
	{"\x7f", shard.MaxKeyBytes - 64, 3}, // one byte in JSON, but four when Go quotes it
	{"\n", math.MaxInt, 3},
	{"\x01", math.MaxInt, 6},
	{"a,", math.MaxInt, 4},
	{".", math.MaxInt, 2},
	{"n", record.MaxNameBytes, 2},
	{"k", 1024, 2},
	{"", 0, 1},
}

func (g *generator) text(name string, kind fieldKind) string {
	choice := g.pick(name, kind, 1+len(extremeTexts))
	if choice == 0 {
		return validValue(g, name, "x")
	}
	t := extremeTexts[choice-1]
	return strings.Repeat(t.unit, g.take(t.count, t.escapedBytes))
}

// extremeCounts has list lengths at and around the broker's limits.
var extremeCounts = []int{math.MaxInt, 10_000, 500, 120, 64, 1 << 16, 0}

// count returns the length of a list whose elements have the given encoded size.
func (g *generator) count(name string, elementBytes int) int {
	choice := g.pick(name, listField, 1+len(extremeCounts))
	if choice == 0 {
		return 1
	}
	return g.take(extremeCounts[choice-1], elementBytes)
}

// records returns a batch of equal records. With attributes, they may have the most headers allowed.
func (g *generator) records(hasAttributes bool) (records []byte, count uint32) {
	var payload []byte
	if g.pick("Payload", dataField, 4) == 1 {
		payload = make([]byte, g.take(g.spareBytes/2, 1))
	}
	encoded := record.Append(nil, payload)
	if hasAttributes {
		var headers record.Headers
		for range g.pick("Headers", switchField, 2) * 1000 {
			headers, _ = record.AddHeader(headers, "h", "")
		}
		encoded = record.AppendWithAttributes(nil, "", true, headers, payload)
	}
	n := g.count("Records", len(encoded)*4/3)
	return bytes.Repeat(encoded, n), uint32(n)
}

// rawJSON returns a JSON value for a field that the broker does not interpret.
func (g *generator) rawJSON(name string) []byte {
	switch g.pick(name, paddingField, 5) {
	case 1:
		return []byte("[" + strings.Repeat("{},", g.take(math.MaxInt, 3)) + "0]")
	case 2:
		depth := g.take(math.MaxInt, 2)
		return []byte(strings.Repeat("[", depth) + "0" + strings.Repeat("]", depth))
	case 3:
		return []byte("{" + strings.Repeat(`"\n":0,`, g.take(math.MaxInt, 7)) + `"a":0}`)
	case 4:
		return []byte("1" + strings.Repeat("0", g.take(math.MaxInt, 1)))
	}
	return []byte("{}")
}

// validValues has the valid value of each field that cannot be "x", 1 or true. The keys are the Go
// names of FLX1 fields, and the JSON names of REST fields and parameters.
var validValues = map[string]any{
	"TenantID": dataTenant, "Tenant": dataTenant, "Namespace": namespace, "Stream": streamName, "Name": streamName,
	"Cache": cacheName, "Group": groupName, "Shard": 0, "Sequence": 0, "Incarnation": 0, "Offset": 0, "From": 0,
	"Shards": streamShards, "Routing": 0, "VisibilityMillis": 1000, "ExtendMillis": 1000, "TTLMillis": 60_000,
	"HasEnd": false, "HasPrefix": false, "HasFromOffset": false, "HasSequence": false, "HasExpectedOffset": false,
	"HasAttributes": false, "MustExist": false, "InMemory": false, "Delete": false, "Resent": false,
	"DedupWindowNanos": 0, "Compression": "zstd", "Compact": false, "MinCompactionLagNanos": 0,
	"MaxAgeNanos": 0, "MaxBytes": 0, "HeldRecords": 0, "Attempts": 0, "ClusterID": "", "InstanceID": "",
	"SessionSecret": "", "HasHeartbeatMillis": false, "Tiered": false, "LocalMaxAgeNanos": 0, "LocalMaxBytes": 0,

	"namespace": namespace, "stream": streamName, "cache": cacheName, "group": groupName, "shard": 0, "offset": 0,
	"core": 0, "policy": "delete", "version": int(compat.First), "principal": "key:x", "receipt": "0-0-1",
	"start": "earliest", "retry_delays": "1s", "kind": "Stream", "action": "stream.publish",
	"object": "stream:" + scratchTenant + "/*/*", "subject": "role:x", "role": "role:x", "user": "key:x",
	"issuer": "https://idp.invalid", "time": "2020-01-01T00:00:00Z", "since": "2020-01-01T00:00:00Z",
}
