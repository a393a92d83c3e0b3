package record

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
)

func TestCheckIDs(t *testing.T) {
	withID := func(dst []byte, id string) []byte {
		return AppendWithAttributes(dst, "", false, AppendID(nil, id), nil)
	}
	var distinct, equal []byte
	for i := range MaxBatchIDs + 1 {
		distinct, equal = withID(distinct, fmt.Sprint(i)), withID(equal, "a")
	}
	for _, tt := range []struct {
		name            string
		records         []byte
		hasIDs, isValid bool
	}{
		{"only a key", AppendWithAttributes(nil, "key", true, nil, nil), false, true},
		{"no attribute prefix", Append(nil, nil), false, true},
		{"longest ID", withID(nil, strings.Repeat("x", MaxIDBytes)), true, true},
		{"oversized ID", withID(nil, strings.Repeat("x", MaxIDBytes+1)), false, false},
		{"empty ID", withID(nil, ""), false, false},
		{"too many IDs", distinct, false, false},
		{"one long message", equal, true, true},
	} {
		if hasIDs, err := CheckIDs(tt.records); hasIDs != tt.hasIDs || (err == nil) != tt.isValid {
			t.Errorf("%s: got %t, %v", tt.name, hasIDs, err)
		}
	}
}

func FuzzParseDuplicates(f *testing.F) {
	f.Add(Duplicates{{Index: 1, Count: 2, Offset: 3}, {Index: 5, Count: 1}}.AppendEncoded(nil))
	f.Add(Duplicates{{Index: 1, Count: 1<<32 - 1}}.AppendEncoded(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		ds, err := ParseDuplicates(b, 100)
		if err == nil && (ds.RecordCount() > 100 || !bytes.Equal(ds.AppendEncoded(nil), b)) {
			t.Errorf("%x was decoded as %v", b, ds)
		}
	})
}

func TestDuplicatesLateInLargeBatch(t *testing.T) {
	want := Duplicate{Index: 3_000_001, Count: 70_000, Offset: 5, InOtherShard: true, Shard: 2}
	got, err := ParseDuplicates(Duplicates{want}.AppendEncoded(nil), 1<<22)
	if err != nil || len(got) != 1 || got[0] != want {
		t.Errorf("got %+v, %v", got, err)
	}
}
