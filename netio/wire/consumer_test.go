package wire

import (
	"bytes"
	"slices"
	"testing"
)

func TestConsumerFrames(t *testing.T) {
	settles := []Settle{
		{Op: SettleAck, Shard: 3, DeliveryID: 1 << 60, From: 1 << 50, RecordCount: 64, Resent: true},
		{Op: SettleSetPrefetchLimit, From: 1 << 24},
		{Op: SettleNack, DeliveryID: 1, RecordCount: 1, DelayMillis: 1<<32 - 1},
	}
	frame := AppendSettles(nil, 9, settles)
	h, body, rest, ok, err := SplitFrame(frame, MaxFrameBytes)
	if err != nil || !ok || len(rest) != 0 || h.Flags.Kind() != FrameConsumer {
		t.Fatalf("%+v, %v, %v", h, ok, err)
	}
	got, done, err := ParseSettles(nil, body)
	if err != nil || done != 9 || !slices.Equal(got, settles) {
		t.Errorf("%+v, %d, %v", got, done, err)
	}
	if _, _, err := ParseSettles(nil, body[:len(body)-1]); err == nil {
		t.Error("ParseSettles accepted a truncated settle")
	}
	if _, _, err := ParseSettles(nil, append(bytes.Clone(body[:8]), make([]byte, settleBytes)...)); err == nil {
		t.Error("ParseSettles accepted operation 0")
	}
}

func FuzzConsumerHeader(f *testing.F) {
	f.Add(AppendConsumerHeader(nil, ConsumerHeader{DeliveryID: 7, Shard: 1, Attempts: 2, Redelivered: true})[HeaderBytes:])
	f.Add(AppendConsumerHeader(nil, ConsumerHeader{IsNotice: true, Shard: 1, RevokedBelowSequence: 9})[HeaderBytes:])
	f.Add(AppendConsumerHeader(nil, ConsumerHeader{SettledFrames: 5})[HeaderBytes:])
	f.Add(AppendConsumerHeader(nil, ConsumerHeader{DeliveryID: 7, Redriven: true})[HeaderBytes:])
	f.Add(AppendConsumerHeader(nil, ConsumerHeader{HasLoss: true, Shard: 1, Loss: ConsumerLoss{4, 3, 2, 1}})[HeaderBytes:])
	f.Fuzz(func(t *testing.T, body []byte) {
		var h ConsumerHeader
		if h.Parse(body) != nil {
			return
		}
		if again := AppendConsumerHeader(nil, h)[HeaderBytes:]; !bytes.HasPrefix(body, again) {
			t.Errorf("%x decodes to %+v, which encodes to %x", body, h, again)
		}
	})
}
