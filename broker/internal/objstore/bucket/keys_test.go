package bucket

import (
	"math"
	"strings"
	"testing"
	"time"

	"felix/core/golden"
)

func exampleKeys() []Key {
	t := Timeline{26, 0xabc}
	return []Key{
		{Kind: KindClaim, Timeline: t},
		{Kind: KindPoint, Timeline: t, Sequence: 10, Time: time.Date(2026, 1, 2, 3, 4, 5, 6000, time.UTC), Random: 11},
		{Kind: KindCatalog, Timeline: t, Random: math.MaxUint64},
		{Kind: KindLane, Timeline: t, Lane: 10, Run: 11, Number: math.MaxUint64},
		{Kind: KindTier, Timeline: t, Stream: 10, Shard: math.MaxUint32, Random: 12},
		{Kind: KindProbe, Random: 10},
		{Kind: KindScrubPosition, Timeline: t, Stream: 10, Shard: 11, From: 12, To: math.MaxUint64},
	}
}

func TestKeysMatchGoldenFile(t *testing.T) {
	var lines string
	for _, want := range exampleKeys() {
		key := want.String()
		lines += key + "\n"
		if got, ok := ParseKey(key); got != want || !ok {
			t.Errorf("%s: got %#v", key, got)
		}
		for _, other := range []string{"", "x" + key, key + "/", key + "0", key[:len(key)-1], strings.Replace(key, "0", "+", 1)} {
			if _, ok := ParseKey(other); ok {
				t.Errorf("%q was accepted", other)
			}
		}
	}
	golden.Check(t, "testdata/keys.txt", lines)
}

func TestMarksMatchGoldenFile(t *testing.T) {
	var lines string
	for _, object := range exampleKeys() {
		for _, owner := range []Timeline{object.Timeline, {27, 1}} {
			want := object.Mark(owner)
			if got, _ := ParseKey(want.String()); got != want {
				t.Errorf("%s: got %#v", want, got)
			}
			if want.Kind != 0 {
				lines += want.String() + "\n"
			}
		}
	}
	golden.Check(t, "testdata/marks.txt", lines)
}

func FuzzParseKey(f *testing.F) {
	for _, k := range exampleKeys() {
		f.Add(k.String())
	}
	f.Fuzz(func(t *testing.T, key string) {
		if k, ok := ParseKey(key); ok && k.String() != key || !ok && k != (Key{}) {
			t.Errorf("%q: got %#v, %v", key, k, ok)
		}
	})
}
