package golden

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

// CheckUnchanged calls run, and reports an error for each file or directory under root that run has created or removed,
// or whose mode, modification time or content it has changed.
func CheckUnchanged(t testing.TB, root string, run func()) {
	t.Helper()
	before := describeTree(t, root)
	run()
	for path, description := range describeTree(t, root) {
		if before[path] != description {
			t.Errorf("%s was created or changed", path)
		}
		delete(before, path)
	}
	for path := range before {
		t.Errorf("%s was removed", path)
	}
}

func describeTree(t testing.TB, root string) map[string]string {
	t.Helper()
	tree := map[string]string{}
	err := filepath.Walk(root, func(path string, info fs.FileInfo, err error) error {
		var content []byte
		if err == nil && info.Mode().IsRegular() {
			content, err = os.ReadFile(path)
		}
		if err == nil {
			tree[path] = fmt.Sprint(info.Mode(), info.ModTime(), sha256.Sum256(content))
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return tree
}
