package wire

import (
	"errors"
	"reflect"
	"strings"
	"testing"
)

func sampleCalls() []*Call {
	names := func(c Call) *Call {
		c.Tenant, c.Namespace, c.Stream = []byte("t1"), []byte("default"), []byte("prices")
		return &c
	}
	return []*Call{
		names(Call{Kind: CallRequest, ID: 7, Limit: 1500, Payload: []byte("how much?")}),
		names(Call{Kind: CallServe, ID: 1, Limit: 64, Payload: []byte{}}),
		{Kind: CallReply, ID: 7, Payload: []byte("3")},
		names(Call{Kind: CallRequest, ID: 8, Headers: []byte("\x01a\x00\x01b"), Payload: []byte("how much?")}),
		{Kind: CallReply, ID: 8, Headers: []byte("\x01a\x00\x00"), Payload: []byte{}},
		{Kind: CallFailure, ID: 7, Code: CodeOverloaded, Retry: RetryAfter, RetryAfterMillis: 20,
			Reason: []byte("busy"), Payload: []byte("later")},
	}
}

func TestCall(t *testing.T) {
	for _, c := range sampleCalls() {
		frame := AppendCall([]byte("before"), c)[len("before"):]
		h, body, rest, ok, err := SplitFrame(frame, MaxFrameBytes)
		if err != nil || !ok || len(rest) != 0 || h.Flags.Kind() != FrameCall {
			t.Fatalf("kind %d: header %+v, ok %v, %d bytes more, %v", c.Kind, h, ok, len(rest), err)
		}
		var got Call
		if err := got.Parse(body); err != nil {
			t.Fatal(err)
		}
		checkBytes(t, AppendCall(nil, &got), frame)
		if got.ID != c.ID || got.Limit != c.Limit || string(got.Payload) != string(c.Payload) ||
			string(got.Stream) != string(c.Stream) || got.Code != c.Code || string(got.Headers) != string(c.Headers) {
			t.Errorf("written %+v, read %+v", c, got)
		}
		for n := range len(body) - len(c.Payload) {
			if err := got.Parse(body[:n]); !errors.Is(err, ErrMalformed) {
				t.Errorf("kind %d truncated at %d: %v", c.Kind, n, err)
			}
		}
	}
	if err := new(Call).Parse([]byte{9, 0, 0, 0, 0, 0, 0, 0, 1}); !errors.Is(err, ErrMalformed) {
		t.Errorf("an unknown kind: %v", err)
	}
}

func TestCallWithInvalidHeaders(t *testing.T) {
	const id = "\x00\x00\x00\x00\x00\x00\x00\x01"
	for name, body := range map[string]string{
		"no headers":       "\x82" + id + "\x00\x00",
		"truncated header": "\x82" + id + "\x00\x02\x01a",
		"name not UTF-8":   "\x82" + id + "\x00\x04\x01\xff\x00\x00",
		"16 KiB and more":  "\x82" + id + "\x40\x04\x01a\x40\x00" + strings.Repeat("v", 0x4000),
		"on a failure":     "\x83" + id + strings.Repeat("\x00", 9) + "\x00\x04\x01a\x00\x00",
	} {
		if err := new(Call).Parse([]byte(body)); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func FuzzParseCall(f *testing.F) {
	for _, c := range sampleCalls() {
		body := AppendCall(nil, c)[HeaderBytes:]
		f.Add(body)
		f.Add(body[:len(body)/2])
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		var c, again Call
		var err error
		checkAllocated(t, "Call.Parse", len(body), func() { err = c.Parse(body) })
		if err != nil {
			if !errors.Is(err, ErrMalformed) {
				t.Fatalf("untyped error %v", err)
			}
			return
		}
		if err := again.Parse(AppendCall(nil, &c)[HeaderBytes:]); err != nil || !reflect.DeepEqual(c, again) {
			t.Fatalf("read %+v, again %+v, %v", c, again, err)
		}
	})
}
