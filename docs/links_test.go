package docs

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func readFile(t *testing.T, name string) string {
	t.Helper()
	content, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

func glob(t *testing.T, patterns ...string) []string {
	t.Helper()
	var files []string
	for _, pattern := range patterns {
		matches, err := filepath.Glob(pattern)
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, matches...)
	}
	return files
}

// pages returns the Markdown files in this directory and in all folders below it.
func pages(t *testing.T) []string {
	t.Helper()
	var files []string
	err := filepath.WalkDir(".", func(path string, _ fs.DirEntry, err error) error {
		if filepath.Ext(path) == ".md" {
			files = append(files, path)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// allMarkdownFiles returns the pages and the documents in other directories.
func allMarkdownFiles(t *testing.T) []string {
	t.Helper()
	return append(pages(t), glob(t, "../*.md", "../client/examples/*.md", "../perf/results/*.md")...)
}

var (
	codeBlock     = regexp.MustCompile("(?ms)^ *```.*?^ *```")
	relativeLink  = regexp.MustCompile(`(?:\]\(|src=")([^)":# ]*)(?:#([^)"]+))?[)"]`)
	heading       = regexp.MustCompile(`(?m)^#+ (.+)`)
	notInAnAnchor = regexp.MustCompile(`[^\pL\pN _-]`)
)

// readProse returns a Markdown page without its code blocks.
func readProse(t *testing.T, name string) string {
	t.Helper()
	return codeBlock.ReplaceAllString(readFile(t, name), "")
}

// anchors returns the anchors that GitHub derives from the headings of a page.
func anchors(page string) []string {
	var names []string
	for _, match := range heading.FindAllStringSubmatch(page, -1) {
		name := notInAnAnchor.ReplaceAllString(strings.ToLower(match[1]), "")
		names = append(names, strings.ReplaceAll(name, " ", "-"))
	}
	return names
}

// TestLinks checks that the file and the heading of every relative link exist.
func TestLinks(t *testing.T) {
	anchorsByPage := map[string][]string{}
	for _, file := range allMarkdownFiles(t) {
		for _, link := range relativeLink.FindAllStringSubmatch(readProse(t, file), -1) {
			target := file
			if strings.HasPrefix(link[1], "/") { // GitHub resolves this from the repository's root
				target = filepath.Join("..", link[1])
			} else if link[1] != "" {
				target = filepath.Join(filepath.Dir(file), link[1])
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s: %v", file, err)
				continue
			}
			anchor := link[2]
			if anchor == "" || filepath.Ext(target) != ".md" {
				continue
			}
			if anchorsByPage[target] == nil {
				anchorsByPage[target] = anchors(readProse(t, target))
			}
			if !slices.Contains(anchorsByPage[target], anchor) {
				t.Errorf("%s: %s has no heading for #%s", file, target, anchor)
			}
		}
	}
}
