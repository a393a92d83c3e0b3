package record

import (
	"bytes"
	"strings"
	"testing"
)

func TestHeaders(t *testing.T) {
	var h Headers
	for _, v := range []string{"a=1", "b=", "a=2", "c=\xff"} {
		name, value, _ := strings.Cut(v, "=")
		var err error
		if h, err = AddHeader(h, name, value); err != nil {
			t.Fatal(err)
		}
	}
	got := ""
	for name, value := range h.All() {
		got += name + "=" + value + " "
	}
	if got != "a=1 b= a=2 c=\xff " || h.Get("a") != "2" || h.Get("b") != "" || h.Get("d") != "" {
		t.Errorf("headers %q, a is %q", got, h.Get("a"))
	}
	for want, header := range map[string][2]string{
		`header name is empty`:          {"", "v"},
		`header name "\xff" is invalid`: {"\xff", "v"},
	} {
		if _, err := AddHeader(nil, header[0], header[1]); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

func TestLengthsOnBothSidesOfTheWideForm(t *testing.T) {
	sizes := []int{1, 254, 255, 256, 65529, 65530, 65533, 65534, 65535, 65536, 200_000}
	for _, nameBytes := range sizes {
		for _, valueBytes := range sizes {
			name, value := strings.Repeat("n", nameBytes), strings.Repeat("\xff", valueBytes)
			h, _ := AddHeader(nil, name, value)
			records := AppendWithAttributes(nil, value, true, h, []byte("p"))
			b, rest := Next(records)
			key, headers, payload := SplitAttributes(b)
			err := CheckAttributes(records, 0)
			if err != nil || len(rest) > 0 || len(h) != HeaderBytes(nameBytes, valueBytes) ||
				string(key) != value || headers.Get(name) != value || string(payload) != "p" {
				t.Errorf("a name of %d bytes and a value of %d bytes have changed: %v", nameBytes, valueBytes, err)
			}
		}
	}
	for name, invalid := range map[string]string{
		"short key in the wide form":  "\x01\xff\xfe\x00\x00\x00\x01k",
		"short name in the wide form": "\x02\x00\x09\xff\xff\x00\x00\x00\x01n\x00\x00",
		"truncated length":            "\x01\xff\xfe\x00",
		"truncated key":               "\x01\xff\xfe\xff\xff\xff\xffk",
		"null key":                    "\x01\xff\xff" + strings.Repeat("k", 0xFFFF),
	} {
		if CheckAttributes(Append(nil, []byte(invalid)), 0) == nil {
			t.Errorf("%s: accepted", name)
		}
	}
}

func TestTimestampAndNulls(t *testing.T) {
	h, _ := AddNullHeader(nil, "null")
	h, _ = AddHeader(h, "empty", "")
	meta := Meta{TimestampMillis: 0x0102, HasTimestamp: true, IsNull: true}
	records := AppendWithMeta(nil, meta, "k", true, AppendID(h, "id"), nil)
	b, _ := Next(records)
	const prefix = "\x0f\x00\x00\x00\x00\x00\x00\x01\x02\x00\x01k\x00\x1c\x04null\xff\xff\x05empty\x00\x00"
	if err := CheckAttributes(records, 0); err != nil || !strings.HasPrefix(string(b), prefix) {
		t.Fatalf("encoded as %q: %v", b, err)
	}
	key, headers, payload := SplitAttributes(b)
	id, _ := IDOf(b)
	if MetaOf(b) != meta || string(key) != "k" || string(id) != "id" || payload == nil {
		t.Errorf("got %+v, key %q, ID %q, payload %#v", MetaOf(b), key, id, payload)
	}
	for name, value := range headers.AllBytes() {
		if (value == nil) != (name == "null") {
			t.Errorf("header %s is %#v", name, value)
		}
	}
	for _, invalid := range []string{"\x08payload", "\x041234567", "\x10"} {
		if CheckAttributes(Append(nil, []byte(invalid)), 0) == nil {
			t.Errorf("%q was accepted", invalid)
		}
	}
}

// Input that CheckAttributes accepts must round-trip, and input that it rejects must not cause a
// panic.
func FuzzAttributes(f *testing.F) {
	h, _ := AddHeader(nil, "trace", "7")
	f.Add(AppendWithAttributes(nil, "k", true, h, []byte("payload"))[LengthPrefixBytes:])
	f.Add([]byte{0})
	h, _ = AddNullHeader(h, "null")
	meta := Meta{TimestampMillis: -1, HasTimestamp: true, IsNull: true}
	f.Add(AppendWithMeta(nil, meta, "k", true, h, nil)[LengthPrefixBytes:])
	f.Fuzz(func(t *testing.T, b []byte) {
		key, headers, payload := SplitAttributes(b)
		for name := range headers.All() {
			if len(name) > len(headers) {
				t.Fatal("a name from elsewhere")
			}
		}
		headers.Get("trace")
		if CheckAttributes(Append(nil, b), 0) != nil {
			return
		}
		again := AppendWithMeta(nil, MetaOf(b), string(key), key != nil, headers, payload)
		if !bytes.Equal(again, Append(nil, b)) {
			t.Fatalf("%x, again %x", b, again)
		}
	})
}
