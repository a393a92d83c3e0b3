package compaction

import (
	"io"
	"testing"
	"time"

	"felix/wal"
)

func TestPassesThatKeepFailingTakeASmallShareOfTheTime(t *testing.T) {
	for name, test := range map[string]struct {
		previous, took time.Duration
		err            error
		want           time.Duration
	}{
		"first failure": {0, time.Minute, io.EOF, time.Second},
		"short pass":    {time.Minute, time.Second, io.EOF, time.Minute},
		"long pass":     {time.Second, time.Minute, io.EOF, 20 * time.Minute},
		"longest pause": {time.Hour, time.Hour, io.EOF, maxRetryPause},
		"full disk":     {time.Hour, time.Hour, wal.ErrDiskFull, time.Minute},
	} {
		if got := nextRetryPause(test.previous, test.took, test.err); got != test.want {
			t.Errorf("%s: got %v, want %v", name, got, test.want)
		}
	}
}
