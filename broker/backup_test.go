package broker

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"felix/broker/internal/backup"
	"felix/client"
)

func TestVerificationRejectsBackupThatCannotBeRestored(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	f.publishRange(f.dial("a"), 0, 1)
	var sent bytes.Buffer
	f.must(f.brokers["a"].Backup(f.ctx, &sent))
	dir := t.TempDir()
	complete, err := SaveBackup(dir, &sent)
	f.must(err)
	f.must(errorOf(Restore(f.ctx, dir, "")))

	for i, missing := range complete.Files {
		partial := *complete
		partial.Files = slices.Delete(slices.Clone(complete.Files), i, i+1)
		text, err := json.Marshal(partial)
		f.must(err)
		f.must(os.WriteFile(filepath.Join(dir, backup.ManifestFile), text, 0o600))
		f.wantError(errorOf(Restore(f.ctx, dir, "")), "lacks "+missing.Name)
	}
}

func TestBackupIncludesLanesThatAreAddedMeanwhile(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	f.publishRange(f.dial("a"), 0, 1)
	f.must(f.join("b", f.invite()))
	f.awaitStable()
	lanes := func() int { return len(f.brokers["a"].catalog.Layout().DataLanes()) }
	before := lanes()

	var sent bytes.Buffer
	f.must(f.brokers["a"].Backup(f.ctx, writerFunc(func(b []byte) (int, error) {
		if sent.Len() == 0 {
			f.must(f.join("c", f.invite()))
			f.await("the cluster adds a lane", func() bool { return lanes() > before })
			f.awaitStable()
			f.must(f.dial("a").CreateStream(f.ctx, "wide", client.StreamOptions{Shards: 32}))
		}
		return sent.Write(b)
	})))
	dir := t.TempDir()
	f.must(errorOf(SaveBackup(dir, &sent)))
	f.must(errorOf(Restore(f.ctx, dir, "")))
}
