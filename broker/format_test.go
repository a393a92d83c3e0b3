package broker

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// describeTree returns the mode, modification time and content of every entry under root.
func describeTree(t *testing.T, root string) map[string]string {
	t.Helper()
	tree := map[string]string{}
	err := filepath.Walk(root, func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			content, _ := os.ReadFile(path) // empty for a directory
			tree[path] = fmt.Sprint(info.Mode(), info.ModTime(), content)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return tree
}

// testdata/format3 holds the meta/ directory of a secured cluster member in the previous format.
func TestOlderDataDirectoryIsRejectedAndLeftUntouched(t *testing.T) {
	for name, test := range map[string]struct {
		remove []string
		want   string
	}{
		"cluster member":             {nil, "has format 3 (meta/catalog.journal)"},
		"standalone":                 {[]string{"cluster", "signing"}, "has format 3 (meta/catalog.journal)"},
		"member without journal":     {[]string{"catalog.journal"}, "has an older format (meta/cluster)"},
		"standalone without journal": {[]string{"catalog.journal", "cluster"}, "has an older format (meta/signing)"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			err := errors.Join(os.CopyFS(dir, os.DirFS("testdata/format3")),
				os.MkdirAll(filepath.Join(dir, "lanes", "lane-0"), 0o700))
			for _, file := range test.remove {
				err = errors.Join(err, os.Remove(filepath.Join(dir, "meta", file)))
			}
			if err != nil {
				t.Fatal(err)
			}
			before := describeTree(t, dir)
			b, startErr := Start(t.Context(), Config{DataDir: dir})
			if startErr == nil {
				b.Close()
			}
			_, rebuildErr := RebuildCatalog(dir, false)
			for _, err := range []error{startErr, rebuildErr} {
				for _, want := range []string{dir, test.want, "reads only format 4", "nothing was changed"} {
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
