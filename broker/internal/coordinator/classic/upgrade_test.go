package classic

import (
	"encoding/hex"
	"maps"
	"slices"
	"strings"
	"testing"
)

func TestGroupOfAnOlderBackupIsConverted(t *testing.T) {
	for name, test := range map[string]struct {
		snapshot   string
		state      State
		entryNames string
	}{
		"empty": {"000107636f6e6e6563740000", Empty, "h"},
		"stable": {"030107636f6e6e65637405666972737402" +
			"0a696e7374616e63652d3108696e7374616e636506636c69656e740a2f3139322e302e322e31" +
			"0103c8df02e0a71201020566697273740101067365636f6e640102" +
			"08636c69656e742d320006636c69656e740a2f3139322e302e322e31" +
			"0104c8df02e0a71200020566697273740101067365636f6e640102", Stable, "a1,a2,h,p1,p2"},
	} {
		t.Run(name, func(t *testing.T) {
			snapshot, err := hex.DecodeString(test.snapshot)
			check(t, "error of the decoding", err, nil)
			_, err = Restore(testConfig(0), 0, map[string][]byte{"": snapshot[:len(snapshot)-1]})
			check(t, "error for a truncated entry", err, errMalformedSnapshot)

			entries := map[string][]byte{"": snapshot}
			for range 2 { // The second round reads the converted entries.
				g, err := Restore(testConfig(0), 0, entries)
				check(t, "error", err, nil)
				check(t, "state", g.State(), test.state)
				check(t, "generation", g.generation, 1)
				check(t, "protocol type", g.ProtocolType(), "connect")
				storeChanges(g, entries)
				check(t, "entries", strings.Join(slices.Sorted(maps.Keys(entries)), ","), test.entryNames)
			}
		})
	}
}
