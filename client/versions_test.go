package client

import (
	"bytes"
	"encoding/binary"
	"errors"
	"regexp"
	"strings"
	"testing"

	"felix/netio/wire"
)

// objectStart matches the start of a JSON object, and captures its first key.
var objectStart = regexp.MustCompile(`\{("\w+":)`)

// withUnknownFields encodes m as a newer broker might: every object has a field that this client does not know, and the
// handshake has such a feature. The fake broker encodes all its responses in this way.
func withUnknownFields(m wire.Message) []byte {
	frame := wire.AppendMessage(nil, m)
	if _, hasEnumObject := m.(*wire.PublishRefused); hasEnumObject {
		return frame
	}
	const unknown = `{"later":{"a":[1.5,null,"}"]},`
	frame = bytes.Replace(frame, []byte(`"felix_features":[`), []byte(`"felix_features":["later",`), 1)
	body := objectStart.ReplaceAll(frame[wire.HeaderBytes:], []byte(unknown+"$1"))
	binary.BigEndian.PutUint32(frame[wire.HeaderBytes-4:], uint32(len(body)))
	return append(frame[:wire.HeaderBytes], body...)
}

func TestNewerBrokerErrorsFollowTheirRetryClass(t *testing.T) {
	const unknownCode, unknownFeature = 999, 0x0080_0000 << 32
	b := newFakeBroker(t)
	b.stream("orders", 1)
	b.set(func() { b.features |= unknownFeature })
	verdicts := make(chan fakeVerdict, 3)
	verdicts <- fakeVerdict{code: unknownCode, retry: wire.RetryRetry}
	verdicts <- fakeVerdict{}
	verdicts <- fakeVerdict{code: unknownCode, retry: wire.RetryFatal, reason: "later_reason"}
	close(verdicts)
	b.setPublishHook(func(*fakePublish) fakeVerdict { return <-verdicts })
	c, ctx := b.dial(), within(t)

	_, err := c.Publish(ctx, "orders", []byte("retried"))
	check(t, err)
	_, err = c.Publish(ctx, "orders", []byte("rejected"))
	e, ok := errors.AsType[*Error](err)
	if !ok || e.Code != unknownCode || e.Retry != RetryFatal || e.Reason != "later_reason" {
		t.Errorf("publish: got %v, want the broker's code, class and reason", err)
	}

	respondTo(b, wire.TypeStreamDelete, &wire.Error{
		Message: "try tomorrow", HasCode: true, CodeName: "later_code", Retry: wire.RetryFatal,
	})
	if err := c.DeleteStream(ctx, "orders"); err == nil || !strings.Contains(err.Error(), "later_code: try tomorrow") {
		t.Errorf("delete: got %v, want the broker's code and message", err)
	}
}

func TestOlderBrokerRejectsUnknownRequest(t *testing.T) {
	b := newFakeBroker(t)
	respondTo(b, wire.TypeStreamGrow, &wire.Unsupported{RequestType: wire.TypeStreamGrow})
	err := b.dial().GrowStream(within(t), "orders", 2)
	if !errors.Is(err, ErrUnsupported) || !strings.Contains(err.Error(), "upgrade the broker to use stream_grow") {
		t.Errorf("got %v, want ErrUnsupported with the remedy", err)
	}
}

// respondTo makes b send response to every request of the given type.
func respondTo(b *fakeBroker, requestType string, response wire.Message) {
	b.set(func() {
		b.onRequest = func(m wire.Message) wire.Message {
			if m.MessageType() == requestType {
				return response
			}
			return nil
		}
	})
}

func TestDialRejectsABrokerWithoutARequiredFeature(t *testing.T) {
	for name, remove := range map[string]func(*fakeBroker){
		"bit":   func(b *fakeBroker) { b.features &^= wire.FeatureCounters },
		"named": func(b *fakeBroker) { b.namedFeatures &^= wire.NamedTiering },
	} {
		b := newFakeBroker(t)
		b.set(func() { remove(b) })
		_, err := Dial(within(t), b.addr(), WithRootCAs(b.pool))
		if !errors.Is(err, ErrUnsupported) || !strings.Contains(err.Error(), "upgrade the broker") {
			t.Errorf("%s: got %v, want ErrUnsupported with the remedy", name, err)
		}
	}
}
