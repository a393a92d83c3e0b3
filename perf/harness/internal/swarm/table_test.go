package swarm

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/wal/record"
)

// newTestTable returns the model of a shard with these records: two values of key a, a value and a tombstone of
// key b, and a record without a key.
func newTestTable(sentAt time.Time) *table {
	model := newTable(record.RoutingModulo)
	model.minLag = time.Second
	model.deleteRetention = time.Hour
	for offset, key := range [][]byte{[]byte("a"), []byte("a"), []byte("b"), []byte("b"), nil} {
		model.observe(position{0, uint64(offset)}, contentOf(nil, offset == 3, key, noHeaders),
			&publication{sentAt: sentAt})
	}
	return model
}

func checkReplay(t *testing.T, model *table, p replay, wantError string) {
	t.Helper()
	err := errors.Join(model.checkLostKeys(p), model.checkResurrectedKeys(p, p))
	if (err == nil) != (wantError == "") || !strings.Contains(fmt.Sprint(err), wantError) {
		t.Errorf("the result is %v, want %q", err, wantError)
	}
}

func TestTableDetectsLostAndResurrectedKeys(t *testing.T) {
	sentAt := time.Unix(1000, 0)
	for name, test := range map[string]struct {
		offsets   []uint64
		stored    extent
		age       time.Duration
		removable int
		wantError string
	}{
		"uncompacted":               {[]uint64{0, 1, 2, 3, 4}, extent{0, 5}, 0, 2, ""},
		"compacted":                 {[]uint64{1, 3, 4}, extent{0, 5}, time.Minute, 0, ""},
		"expired tombstone":         {[]uint64{1, 4}, extent{0, 5}, time.Hour, 0, ""},
		"trimmed":                   {[]uint64{4}, extent{4, 5}, 0, 0, ""},
		"backup before a tombstone": {[]uint64{1, 2}, extent{0, 3}, time.Hour, 1, ""},
		"lost key":                  {[]uint64{3, 4}, extent{0, 5}, time.Hour, 0, "latest record"},
		"lost key in a backup":      {[]uint64{1}, extent{0, 3}, time.Hour, 0, "latest record"},
		"lost record without a key": {[]uint64{1, 3}, extent{0, 5}, time.Hour, 0, "no key"},
		"tombstone removed early":   {[]uint64{1, 4}, extent{0, 5}, time.Minute, 0, "latest record"},
		"value removed early":       {[]uint64{1, 3, 4}, extent{0, 5}, 0, 0, "minimum lag"},
		"resurrected key":           {[]uint64{1, 2, 4}, extent{0, 5}, time.Hour, 1, "outlived"},
	} {
		t.Run(name, func(t *testing.T) {
			model := newTestTable(sentAt)
			p := replay{shards: []extent{test.stored}, found: make(map[position]bool), endedAt: sentAt.Add(test.age)}
			for offset := range test.stored.end {
				if slices.Contains(test.offsets, offset) {
					p.found[position{0, offset}] = true
				} else {
					model.addGap(gap{extent: extent{offset, offset + 1}, passedAt: p.endedAt})
				}
			}
			checkReplay(t, model, p, test.wantError)
			if got := model.removable(p); len(got) != test.removable {
				t.Errorf("the removable records are %v, want %d", got, test.removable)
			}
			// Unlike a replay, a slow reader may receive a value and miss its tombstone.
			isValidReader := test.wantError == "" || test.wantError == "outlived"
			if err := model.checkGaps(p.shards); (err == nil) != isValidReader {
				t.Errorf("the result for a reader is %v", err)
			}
		})
	}
}

func TestTableAllowsForUnknownOutcomes(t *testing.T) {
	h := newHistory()
	h.table = newTestTable(time.Time{})
	withoutKeyA := replay{shards: []extent{{0, 6}}, found: map[position]bool{{0, 4}: true}, endedAt: time.Unix(1000, 0)}
	tombstone := []content{contentOf(nil, true, []byte("a"), noHeaders)}
	h.sending(tombstone, false)
	checkReplay(t, h.table, withoutKeyA, "")
	h.rejected(tombstone)
	checkReplay(t, h.table, withoutKeyA, "latest record")
}
