package wire

import (
	"bytes"
	"errors"
	"reflect"
	"strings"
	"testing"
)

var frameKey = CacheKey{CacheScope: CacheScope{TenantID: "t", Namespace: "ns", Cache: "c"}, Key: "ké"}

// cacheFrameMessages returns messages of every kind, with and without their optional fields.
func cacheFrameMessages() []Message {
	writer := IdempotencyKey{HasSequence: true, ProducerID: 7, Sequence: 8}
	return []Message{
		&CacheGet{CacheKey: frameKey, RequestID: 1, HasRequestID: true},
		&CachePut{CacheKey: frameKey, RequestID: 1, HasRequestID: true, Value: []byte{}},
		&CachePut{RequestID: 1, HasRequestID: true, Value: []byte("v"), TTLMillis: 5, HasTTL: true, IdempotencyKey: writer},
		&CachePutIf{CacheKey: frameKey, RequestID: 1, Value: []byte("v"), IfAbsent: true},
		&CachePutIf{CacheKey: frameKey, RequestID: 1, Value: []byte("v"), Version: 3, TTLMillis: 5, HasTTL: true, IdempotencyKey: writer},
		&CacheDeleteIf{CacheKey: frameKey, RequestID: 1, Version: 3, IdempotencyKey: writer},
		&CounterGet{CacheKey: frameKey, RequestID: 1},
		&CounterAdd{CacheKey: frameKey, RequestID: 1, Delta: -2, TTLMillis: 5, HasTTL: true, IdempotencyKey: writer},
		&CacheOK{RequestID: 1},
		&CacheValue{RequestID: 1, HasRequestID: true},
		&CacheValue{RequestID: 1, HasRequestID: true, Value: []byte{}, HasValue: true, Version: 3, HasVersion: true},
		&CacheConditionResult{RequestID: 1},
		&CacheConditionResult{RequestID: 1, Applied: true, Version: 3, HasVersion: true},
		&CounterValue{RequestID: 1},
		&CounterValue{RequestID: 1, Value: -2, HasValue: true},
	}
}

func parseCacheFrame(body []byte) (Message, uint64, error) {
	if len(body) > 0 && cacheFrameKind(body[0]) >= cacheFrameOK {
		return ParseCacheResponse(body)
	}
	return ParseCacheRequest(body)
}

func TestCacheFrameRoundTrip(t *testing.T) {
	for _, want := range cacheFrameMessages() {
		frame, _ := AppendCacheFrame([]byte("x"), want)
		h, body, _, ok, err := SplitFrame(frame[1:], MaxFrameBytes)
		if !ok || h.Flags.Kind() != FrameCache {
			t.Fatalf("%+v: header %+v, %v", want, h, err)
		}
		if got, id, err := parseCacheFrame(body); err != nil || id != 1 || !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v with ID %d, %v; want %+v", got, id, err, want)
		}
	}
}

func TestCacheFrameLayout(t *testing.T) {
	const want = "\x02\x0a\x00\x00\x00\x00\x00\x00\x00\x01" + "\x00\x01t\x00\x02ns\x00\x01c\x00\x03ké" +
		"\x00\x00\x00\x00\x00\x00\x00\x05" + "v"
	frame, _ := AppendCacheFrame(nil,
		&CachePut{CacheKey: frameKey, RequestID: 1, HasRequestID: true, Value: []byte("v"), TTLMillis: 5, HasTTL: true})
	body := frame[HeaderBytes:]
	if string(body) != want {
		t.Fatalf("body %q, want %q", body, want)
	}
	if m, _, _ := ParseCacheRequest(body); &m.(*CachePut).Value[0] != &body[len(body)-1] {
		t.Error("the value of a put was copied")
	}
	for name, bad := range map[string]string{
		"response kind":     "\x07\x00" + want[2:10],
		"put without value": "\x02\x02" + want[2:len(want)-1],
		"trailing bytes":    "\x01\x00" + want[2:],
		"truncated key":     want[:23],
		"invalid UTF-8":     strings.Replace(want, "é", "\x80\x80", 1),
	} {
		var e *MessageError
		if _, _, err := ParseCacheRequest([]byte(bad)); !errors.As(err, &e) || !e.HasRequestID || e.RequestID != 1 {
			t.Errorf("%s: got %v, want an error with the request ID", name, err)
		}
	}
}

func TestMessagesWithoutCacheFrame(t *testing.T) {
	for i, m := range []Message{
		&Error{}, &CacheGet{}, &CounterGet{CacheKey: CacheKey{Key: "\x80"}},
		&CounterGet{CacheKey: CacheKey{Key: strings.Repeat("k", MaxStringBytes+1)}},
	} {
		if out, ok := AppendCacheFrame(nil, m); ok || len(out) > 0 {
			t.Errorf("message %d was encoded", i)
		}
	}
}

// FuzzCacheFrame checks that every accepted body is the encoding of its message.
func FuzzCacheFrame(f *testing.F) {
	for _, m := range cacheFrameMessages() {
		frame, _ := AppendCacheFrame(nil, m)
		f.Add(frame[HeaderBytes:])
		f.Add(frame[HeaderBytes : len(frame)-2])
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		m, _, err := parseCacheFrame(body)
		if err != nil {
			if !errors.Is(err, ErrMalformed) {
				t.Fatal(err)
			}
			return
		}
		if frame, ok := AppendCacheFrame(nil, m); !ok || !bytes.Equal(frame[HeaderBytes:], body) {
			t.Fatalf("%x was decoded to %+v, which is encoded as %x", body, m, frame)
		}
	})
}

// BenchmarkCacheEncodings encodes and decodes a put, a get and their responses.
func BenchmarkCacheEncodings(b *testing.B) {
	value := make([]byte, 256)
	messages := []Message{
		&CachePut{CacheKey: frameKey, RequestID: 1, HasRequestID: true, Value: value},
		&CacheOK{RequestID: 1},
		&CacheGet{CacheKey: frameKey, RequestID: 2, HasRequestID: true},
		&CacheValue{CacheKey: frameKey, RequestID: 2, HasRequestID: true, Value: value, HasValue: true, HasVersion: true},
	}
	var frame []byte
	b.Run("json", func(b *testing.B) {
		for b.Loop() {
			for _, m := range messages {
				frame = AppendMessage(frame[:0], m)
				if _, err := ParseMessage(frame[HeaderBytes:]); err != nil {
					b.Fatal(err)
				}
			}
		}
	})
	b.Run("binary", func(b *testing.B) {
		for b.Loop() {
			for _, m := range messages {
				frame, _ = AppendCacheFrame(frame[:0], m)
				if _, _, err := parseCacheFrame(frame[HeaderBytes:]); err != nil {
					b.Fatal(err)
				}
			}
		}
	})
}
