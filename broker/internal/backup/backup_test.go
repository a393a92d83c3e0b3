package backup

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/core/golden"
	"felix/wal/record"
)

var testTimeline = bucket.Timeline{Number: 1, Random: 0xabc}

func testPoint(sequence uint64) *Point {
	at := time.Date(2026, 1, 2, 3, 4, 5, 678901234, time.UTC)
	return &Point{
		Timeline: testTimeline, Sequence: sequence, Time: at, ClusterVersion: 16, Catalog: testTimeline.CatalogKey(5),
		Lanes: []Lane{{
			ID:      3,
			Chain:   Chain{StartedAt: at, BaseBytes: 10, Runs: []Run{{ID: 1<<64 - 1, Objects: 2, Bytes: 30}, {ID: 7}}},
			Pending: Chain{StartedAt: at, Runs: []Run{{ID: 8, Objects: 1, Bytes: 9}}},
		}},
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func withChecksum(key string, object []byte) []byte {
	return binary.LittleEndian.AppendUint32(slices.Clone(object), checksum(key, object))
}

func TestFormatsMatchGoldenFiles(t *testing.T) {
	frames := AppendFrame(nil, FrameData, []byte("data")) // too short for the choices of the compressor to matter
	got, err := Decode("key", golden.Check(t, "testdata/object.bin", Encode("key", frames)))
	if err != nil || !bytes.Equal(got, frames) {
		t.Errorf("decoded %q (%v), want %q", got, err, frames)
	}

	store := storetest.Memory(t)
	key, err := PutPoint(t.Context(), store, testPoint(9), 1)
	must(t, err)
	text, err := Get(t.Context(), store, key)
	must(t, err)
	point, err := ParsePoint(key, golden.Check(t, "testdata/point.json", append(text, '\n')))
	if err != nil || !reflect.DeepEqual(point, testPoint(9)) {
		t.Errorf("decoded %+v (%v)", point, err)
	}
}

func TestIncompletePointIsNeverTakenForACompletePoint(t *testing.T) {
	want := testPoint(9)
	want.Lanes[0].Chain.IsMinimal = true
	want.Lanes[0].Older = &Origin{Time: want.Time.Add(-time.Hour), Catalog: testTimeline.CatalogKey(4)}
	want.Lanes = append(want.Lanes, Lane{ID: 4, Older: new(Origin)})
	store := storetest.Memory(t)
	key, err := PutPoint(t.Context(), store, want, 1)
	must(t, err)
	text, err := Get(t.Context(), store, key)
	must(t, err)
	golden.Check(t, "testdata/incomplete-key.txt", key+"\n")
	point, err := ParsePoint(key, golden.Check(t, "testdata/incomplete-point.json", append(text, '\n')))
	if err != nil || !reflect.DeepEqual(point, want) {
		t.Errorf("decoded %+v (%v)", point, err)
	}
	for info := range ListAllPoints(t.Context(), store, testTimeline) {
		if !info.IsIncomplete {
			t.Errorf("%s is listed as complete", info.Key)
		}
	}
	if _, err := ParsePoint(testTimeline.PointKey(9, want.Time, 1), text); !errors.Is(err, ErrCorrupt) {
		t.Errorf("under the key of a complete point, got %v", err)
	}
}

func TestObjectsRoundTrip(t *testing.T) {
	for _, size := range []int{0, 1, blockBytes, 3*blockBytes + 1} {
		content := make([]byte, size)
		rand.NewChaCha8([32]byte{}).Read(content[:size/2])
		object := Encode("key", content)
		got, err := Decode("key", object)
		if err != nil || !bytes.Equal(got, content) || len(object) > size*2/3+16 {
			t.Errorf("%d bytes were stored as %d and decoded as %d (%v)", size, len(object), len(got), err)
		}
	}
}

func TestEveryChangeOfAnObjectIsCorruption(t *testing.T) {
	object := Encode("key", bytes.Repeat([]byte("content"), 20))
	wantCorrupt := func(key string, object []byte) {
		if _, err := Decode(key, object); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%s with %x: got %v", key, object, err)
		}
	}
	wantCorrupt("other key", object)
	for i := range object {
		flipped := slices.Clone(object)
		flipped[i] ^= 2
		wantCorrupt("key", flipped)
		wantCorrupt("key", object[:i])
	}
}

func TestForgedLanesAreCorruption(t *testing.T) {
	for _, lane := range []Lane{
		testPoint(1).Lanes[0],
		{Chain: Chain{Runs: []Run{{Objects: -1}}}},
		{Pending: Chain{Runs: []Run{{Objects: maxRunObjects + 1}}}},
	} {
		point := testPoint(1)
		point.Lanes = append(point.Lanes, lane)
		store := storetest.Memory(t)
		key, err := PutPoint(t.Context(), store, point, 1)
		must(t, err)
		if _, err := GetPoint(t.Context(), store, key); !errors.Is(err, ErrCorrupt) {
			t.Errorf("with %+v, got %v", lane, err)
		}
	}
}

func TestLaterFormatsAreNotCorruption(t *testing.T) {
	_, objectErr := Decode("key", withChecksum("key", []byte("FXB\x02")))
	_, pointErr := ParsePoint("key", []byte(`{"format":10,"lanes":"changed"}`))
	for _, err := range []error{objectErr, pointErr} {
		if !errors.Is(err, record.ErrUnknownFormat) || errors.Is(err, ErrCorrupt) {
			t.Errorf("got %v", err)
		}
	}
}

func TestPointsAreListedBySequence(t *testing.T) {
	store := storetest.Memory(t)
	must(t, store.Put(t.Context(), testTimeline.PointsPrefix()+"notes.txt", []byte("text")))
	want := []uint64{9, 10, 256}
	for _, sequence := range want {
		p := testPoint(sequence)
		p.Time = p.Time.Add(-time.Duration(sequence) * time.Hour)
		_, err := PutPoint(t.Context(), store, p, 1)
		must(t, err)
	}
	var got []uint64
	for info, err := range ListAllPoints(t.Context(), store, testTimeline) {
		must(t, err)
		got = append(got, info.Sequence)
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestGetAllKeepsOrderAndLimitsRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := storetest.Memory(t)
		keys := strings.Split("abcdefghijkl", "")
		for _, key := range keys {
			_, err := Put(t.Context(), store, key, []byte(key))
			must(t, err)
		}
		store.Inject(storetest.Fault{Key: "a", Latency: time.Second})
		store.Inject(storetest.Fault{Key: "h", Effect: storetest.Hang})
		store.CorruptObject("g")
		got := ""
		err := GetAll(t.Context(), store, slices.Values(keys), 4, func(_ string, content []byte) error {
			synctest.Wait()
			if ahead := store.Count(storetest.Get) - len(got); ahead != 4 {
				t.Errorf("%d objects after %q were requested", ahead, got)
			}
			got += string(content)
			return nil
		})
		if got != "abcdef" || !errors.Is(err, ErrCorrupt) || store.Hanging() > 0 {
			t.Errorf("got %q and %v, with %d requests left", got, err, store.Hanging())
		}
	})
}

func FuzzObject(f *testing.F) {
	seed := Encode("key", AppendFrame(nil, FrameData, make([]byte, 100)))
	f.Add(seed[:len(seed)-4])
	f.Fuzz(func(t *testing.T, object []byte) {
		frames, _ := Decode("key", withChecksum("key", object))
		var encoded []byte
		err := ForEachFrameIn(frames, func(kind byte, body []byte) error {
			encoded = AppendFrame(encoded, kind, body)
			return nil
		})
		if (err == nil) != bytes.Equal(encoded, frames) {
			t.Errorf("read %x as %x (%v)", frames, encoded, err)
		}
	})
}

func FuzzPoint(f *testing.F) {
	seed, _ := json.Marshal(storedPoint{FormatVersion, *testPoint(1)})
	f.Add(seed)
	f.Fuzz(func(t *testing.T, text []byte) {
		if p, err := ParsePoint(testTimeline.PointsPrefix(), text); err == nil && p.Timeline != testTimeline {
			t.Errorf("accepted the timeline %s", p.Timeline)
		}
	})
}
