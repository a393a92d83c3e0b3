package broker

import (
	"os"
	"path/filepath"
	"testing"

	"felix/netio/memnet"
)

// loseWrites starts the stopped broker a, runs write, and restarts the broker with the segments that it had before. The
// END files stay, so that recovery detects the loss.
func (f *offsetsFixture) loseWrites(write func()) {
	lanes, earlier := filepath.Join(f.config("a").DataDir, "lanes"), filepath.Join(f.t.TempDir(), "lanes")
	f.must(os.CopyFS(earlier, os.DirFS(lanes)))
	f.restart("a")
	write()
	f.stop("a")
	ends, err := filepath.Glob(filepath.Join(lanes, "*", "END"))
	f.must(err)
	for _, end := range ends {
		f.must(os.Rename(end, filepath.Join(earlier, filepath.Base(filepath.Dir(end)), "END")))
	}
	f.must(os.RemoveAll(lanes))
	f.must(os.Rename(earlier, lanes))
	f.restart("a")
}

func TestLostTailReusesNoOffsetOfAShardWithoutOtherRecords(t *testing.T) {
	t.Parallel()
	for name, isRestored := range map[string]bool{"new broker": false, "restored broker": true} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newOffsetsFixture(t, true)
			f.publishRange(f.dial("a"), 0, 1)
			if isRestored {
				f.replace(f.saveBackupOf("a"))
			}
			f.stop("a")
			f.loseWrites(func() {
				f.createEvents()
				f.publish(3)
			})
			f.stop("a") // The skip must be durable without a further write.
			f.restart("a")
			added := f.publish(3)
			f.wantFrom(added[0], added)
			f.wantRecordCount(3)
		})
	}
}
