package felix

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestVerificationRejectsBackupThatCannotBeRestored(t *testing.T) {
	f := newFleet(t, "a")
	f.fill(f.dial("a"), 0, 1)
	var sent bytes.Buffer
	f.must(f.brokers["a"].Backup(f.ctx, &sent))
	dir := t.TempDir()
	complete, err := SaveBackup(dir, &sent)
	f.must(err)
	f.must(second(Restore(dir, "")))

	for i, missing := range complete.Files {
		partial := *complete
		partial.Files = slices.Delete(slices.Clone(complete.Files), i, i+1)
		text, err := json.Marshal(partial)
		f.must(err)
		f.must(os.WriteFile(filepath.Join(dir, manifestName), text, 0o600))
		f.refused(second(Restore(dir, "")), "lacks "+missing.Name)
	}
}
