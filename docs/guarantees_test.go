package docs

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// Every test that reference/guarantees cites exists, so renaming or deleting a test cannot leave a
// guarantee without its evidence.
func TestGuaranteesCiteExistingTests(t *testing.T) {
	declaration := regexp.MustCompile(`\nfunc (Test\w+)\(`)
	declared := make(map[string]bool)
	err := filepath.WalkDir("..", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, "_test.go") {
			return err
		}
		source, err := os.ReadFile(path)
		for _, match := range declaration.FindAllSubmatch(source, -1) {
			declared[string(match[1])] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	var text strings.Builder
	for _, file := range glob(t, "reference/guarantees/*.md") {
		text.WriteString(readFile(t, file))
	}
	cited := regexp.MustCompile("`(Test\\w+)`").FindAllStringSubmatch(text.String(), -1)
	if len(cited) == 0 {
		t.Error("reference/guarantees cites no tests")
	}
	for _, match := range cited {
		if !declared[match[1]] {
			t.Errorf("reference/guarantees cites %s, which does not exist", match[1])
		}
	}
}
