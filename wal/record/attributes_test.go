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
		`header "` + strings.Repeat("n", 64) + `" has a 256-byte name`: {strings.Repeat("n", 256), ""},
		`a 16385-byte value; the limits are 255 and 16384`:             {"n", strings.Repeat("v", MaxHeadersBytes+1)},
		`headers have 16388 bytes`:                                     {"n", strings.Repeat("v", MaxHeadersBytes)},
		`header 1 has invalid name ""`:                                 {"", "v"},
		`header 1 has invalid name "\xff"`:                             {"\xff", "v"},
	} {
		if _, err := AddHeader(nil, header[0], header[1]); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %s", err, want)
		}
	}
}

// Input that CheckAttributes accepts must round-trip, and input that it rejects must not cause a
// panic.
func FuzzAttributes(f *testing.F) {
	h, _ := AddHeader(nil, "trace", "7")
	f.Add(AppendWithAttributes(nil, "k", true, h, []byte("payload"))[LengthPrefixBytes:])
	f.Add([]byte{0})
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
		if again := AppendWithAttributes(nil, string(key), key != nil, headers, payload); !bytes.Equal(again, Append(nil, b)) {
			t.Fatalf("%x, again %x", b, again)
		}
	})
}
