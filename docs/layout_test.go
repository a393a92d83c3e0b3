package docs

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// Each page is linked from the README.md of its folder, and each of those from the README.md of the
// parent folder. Every page is therefore reachable from the top index.
func TestIndexListsEveryPage(t *testing.T) {
	for _, file := range pages(t) {
		if file == "README.md" {
			continue
		}
		dir, link := filepath.Dir(file), filepath.Base(file)
		if link == "README.md" {
			dir, link = filepath.Dir(dir), filepath.Base(dir)+"/README.md"
		}
		index := filepath.Join(dir, "README.md")
		if !strings.Contains(readProse(t, index), "]("+link+")") {
			t.Errorf("docs/%s does not link to %s", index, link)
		}
	}
}

// maxPageWords limits the length of a hand-written page, including its tables and code.
const maxPageWords = 1500

// generatedPages have no limit, because people search each of them as a whole.
var generatedPages = []string{
	"reference/cli.md", "reference/http-api.md", "reference/limits.md", "reference/metrics.md",
	"reference/problem-summary.md", "reference/problems.md", "reference/settings.md",
}

var (
	generatedPart = regexp.MustCompile(`(?s)<!-- [\w-]+ -->.*?<!-- /[\w-]+ -->`)
	word          = regexp.MustCompile(`\S*[\pL\pN]\S*`)
)

// The text between the markers <!-- NAME --> and <!-- /NAME --> is generated, and does not count.
func TestPagesAreShort(t *testing.T) {
	for _, file := range pages(t) {
		if slices.Contains(generatedPages, filepath.ToSlash(file)) {
			continue
		}
		handWritten := generatedPart.ReplaceAllString(readFile(t, file), "")
		if n := len(word.FindAllString(handWritten, -1)); n > maxPageWords {
			t.Errorf("docs/%s has %d words, and the limit is %d; split it by task", file, n, maxPageWords)
		}
	}
}

// mentionedPath matches a page with an optional anchor, or a folder, in the source tree or in an
// installed package.
var mentionedPath = regexp.MustCompile(`(?:docs|share/doc/felix)/` +
	`([\w/-]+\.(?:md|compose\.yaml)|(?:getting-started|guides|operations|reference|design)[\w/-]*)(?:#([\w-]+))?`)

// TestMentionedPagesExist checks the paths in comments, messages, scripts and alert rules.
func TestMentionedPagesExist(t *testing.T) {
	if _, err := os.Stat("../.git"); err != nil {
		t.Skip("the source tree is not a git checkout")
	}
	grep := exec.Command("git", "grep", "-I", "-n", "-F", "-e", "docs/", "-e", "share/doc/felix/", "--", ":!*.md")
	grep.Dir = ".."
	grep.Stderr = t.Output()
	out, err := grep.Output()
	if err != nil {
		t.Fatalf("git grep: %v", err)
	}
	for line := range bytes.Lines(out) {
		for _, match := range mentionedPath.FindAllStringSubmatch(string(line), -1) {
			target, anchor := match[1], match[2]
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s does not exist, but is mentioned in %s", match[0], line)
			} else if anchor != "" && !slices.Contains(anchors(readProse(t, target)), anchor) {
				t.Errorf("%s has no heading for #%s, which is mentioned in %s", target, anchor, line)
			}
		}
	}
}
