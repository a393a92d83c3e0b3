package broker

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/unstable"
	"felix/core/golden"
)

// describeTree returns the mode, modification time and content of every entry under root.
func describeTree(t *testing.T, root string) map[string]string {
	t.Helper()
	tree := map[string]string{}
	err := filepath.Walk(root, func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			content, _ := os.ReadFile(path) // empty for a directory
			tree[path] = fmt.Sprint(info.Mode(), info.ModTime()) + string(content)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return tree
}

func TestDataDirectoryInAnotherFormatIsRejectedAndLeftUntouched(t *testing.T) {
	const payload = `{"format":13}`
	line := fmt.Sprintf("%08x %s\n", crc32.Checksum([]byte(payload), crc32.MakeTable(crc32.Castagnoli)), payload)
	for name, content := range map[string]string{
		"catalog.journal": "felix catalog 13\nan entry without a checksum", "cluster": line, "signing": line,
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			err := errors.Join(os.MkdirAll(filepath.Join(dir, "lanes", "lane-0"), 0o700),
				os.Mkdir(filepath.Join(dir, "meta"), 0o700),
				os.WriteFile(filepath.Join(dir, "meta", name), []byte(content), 0o600))
			if err != nil {
				t.Fatal(err)
			}
			found := "has format 13 (meta/" + name + ")"
			before := describeTree(t, dir)
			b, startErr := startInTestMode(t.Context(), Config{DataDir: dir})
			if startErr == nil {
				b.Close()
			}
			_, rebuildErr := unstable.RebuildCatalog(dir, false, time.Now)
			for _, err := range []error{startErr, rebuildErr} {
				for _, want := range []string{dir, found, "reads only format 12", "nothing was changed"} {
					if err == nil || !strings.Contains(err.Error(), want) {
						t.Errorf("got %v, want an error with %q", err, want)
					}
				}
			}
			if !maps.Equal(describeTree(t, dir), before) {
				t.Error("the data directory was modified")
			}
		})
	}
}

func TestJSONFormatsMatchGoldenFiles(t *testing.T) {
	for name, value := range map[string]any{
		"backup_manifest.json": &BackupManifest{
			Format: backup.FormatVersion, CreatedAt: time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC),
			Files: []BackupFile{{Name: "lane-0", Bytes: 10, SHA256: "00ff", CommitIndex: 3, Records: 4}},
		},
		"ready.json": &ReadyInfo{
			Listen: "127.0.0.1:5000", Ports: []uint16{5001}, Admin: "127.0.0.1:8080", AdminSocket: "/d/admin.sock",
			CAFile: "/d/tls/cert.pem", PID: 42, ConfigFile: "/etc/felix/felix.yaml",
		},
	} {
		encoded, err := json.MarshalIndent(value, "", "  ")
		if err != nil {
			t.Fatal(err)
		}
		stored := golden.Check(t, "testdata/"+name, append(encoded, '\n'))
		decoded := reflect.New(reflect.TypeOf(value).Elem()).Interface()
		if err := json.Unmarshal(stored, decoded); err != nil || !reflect.DeepEqual(decoded, value) {
			t.Errorf("%s: decoded %+v (%v), want %+v", name, decoded, err, value)
		}
	}
}

func TestBackupFramesMatchGoldenFile(t *testing.T) {
	want := map[byte]string{
		backup.FrameFileStart: "file", backup.FrameData: "data", backup.FrameSnapshot: "snapshot", backup.FrameCatalog: "catalog", backup.FrameFailure: "failure",
	}
	var encoded bytes.Buffer
	for _, kind := range slices.Sorted(maps.Keys(want)) {
		backup.WriteFrame(&encoded, kind, []byte(want[kind]))
	}
	got := map[byte]string{}
	stored := golden.Check(t, "testdata/backup_frames.bin", encoded.Bytes())
	err := backup.ForEachFrame(bytes.NewReader(stored), func(kind byte, body []byte) error {
		got[kind] = string(body)
		return nil
	})
	if err != nil || !maps.Equal(got, want) {
		t.Errorf("decoded %v (%v), want %v", got, err, want)
	}
}

func TestOlderBackupIsRejected(t *testing.T) {
	saved := t.TempDir()
	if err := os.WriteFile(filepath.Join(saved, backup.ManifestFile), []byte(`{"format":1}`), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Restore(t.Context(), saved, ""); err == nil || !strings.Contains(err.Error(), "has format 1") {
		t.Errorf("got %v, want an error about the format", err)
	}
}
