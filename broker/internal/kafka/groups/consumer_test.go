package groups

import (
	"log/slog"
	"testing"
	"time"
)

func TestCorruptConsumerMembershipIsDeleted(t *testing.T) {
	config := &Config{Elapsed: func() time.Duration { return 0 }, Log: slog.New(slog.DiscardHandler)}
	entries := map[string][]byte{"pmember": {1}, "aother": {1}}
	m, err := restoreConsumerMembership(&group{table: &table{config: config}}, entries)
	if err != nil {
		t.Fatal(err)
	}
	m.TakeChanges(func(name string, value []byte) {
		if value == nil {
			delete(entries, name)
		}
	})
	if len(entries) != 0 || m.MemberCount() != 0 {
		t.Errorf("%d members and the entries %q remain", m.MemberCount(), entries)
	}
}
