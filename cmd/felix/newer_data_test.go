package main

import (
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"testing"

	"felix/core/golden"
)

func TestOfflineCommandsLeaveNewerDataUntouched(t *testing.T) {
	t.Parallel()
	data, elsewhere := dataDir(t), t.TempDir()
	marker := []byte(`{"required_version":999}`)
	marker = fmt.Appendf(nil, "%08x %s\n", crc32.Checksum(marker, crc32.MakeTable(crc32.Castagnoli)), marker)
	if err := errors.Join(
		os.WriteFile(filepath.Join(data, "meta", "version"), marker, 0o600),
		os.Remove(filepath.Join(data, "meta", "catalog.journal")), // gives the rebuild something to do
		os.Symlink(data+"/lanes/lane-0", elsewhere+"/link"),
		os.Rename(data+"/lanes/lane-1", elsewhere+"/moved"),
		os.Symlink(elsewhere+"/moved", data+"/lanes/lane-1"),
	); err != nil {
		t.Fatal(err)
	}
	u := newUser(t)
	const cause = "the cluster version is 999"
	golden.CheckUnchanged(t, data, func() {
		for _, path := range []string{data, data + "/lanes", data + "/lanes/lane-0/", data + "/lanes/lane-1", elsewhere + "/link"} {
			for _, command := range []string{"show", "verify", "dump", "catalog rebuild"} {
				wantAll(t, u.run(exitFailure, "wal %s %s", command, path), cause, "install a newer release")
			}
		}
		_, report, _ := runCommand(t.Context(), u.environ, "", "doctor", "--admin", "127.0.0.1:1", "--data", data, "-o", "json")
		wantAll(t, report, cause)
		u.run(exitOK, "doctor --admin 127.0.0.1:1 --data %s --bundle %s/bundle", data, elsewhere)
	})
}
