package broker

import (
	"cmp"
	"errors"
	"fmt"
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
)

// limitsTemplate is the source of docs/reference/limits.md. After the preface, each section lists its fixed limits as
// "| limit | value | at the limit |". The generator puts the section's rows of allLimits before them.
//
// A number is written as {EXPRESSION} or {EXPRESSION:FORMAT}, such as {kafka.maxFetchBytes:size}. The expression
// is a constant Go expression, and may use unexported constants of any package. The formats are size (for bytes),
// time (for nanoseconds) and fraction.
const limitsTemplate = "testdata/limits.md"

var (
	placeholderPattern  = regexp.MustCompile(`\{[^{}]*\}`)
	constantNamePattern = regexp.MustCompile(`\b[a-z]\w*\.\w+`)
	// numberPattern omits "one" and "half", which describe rules such as the fair share.
	numberPattern = regexp.MustCompile(
		`(?i)\b(\d+|(twice|two|three|four|five|six|seven|eight|nine|ten|(third|quarter|eighth|sixteenth)s?)\b)`)
)

// allowedLiterals lists the phrases whose numbers do not come from a constant.
var allowedLiterals = []string{
	// Measured memory use.
	"takes 0.2 to 1.2 KiB", "a key takes about 45 bytes", "a group 0.6 to 1.4 KiB", "a shard 1 to 8 KiB",
	// Properties of stored formats, Base64, IPv6 and net/http.
	"3 bytes per header", "a multiple of 4 KiB", "about 3/4 of max_frame_bytes", "/64 prefix", "4 KiB of tolerance",
	// Special values of settings.
	"0 = ", "; 0 runs", "with 1, only",
	// Text that states no limit.
	"(400)", "(413)", "status 431", "KIP-848", "two passes", "1/%d",
}

// literalNumbers returns the numbers in text that should come from a constant.
func literalNumbers(text string) []string {
	for _, phrase := range allowedLiterals {
		text = strings.ReplaceAll(text, phrase, " ")
	}
	return numberPattern.FindAllString(placeholderPattern.ReplaceAllString(text, " "), -1)
}

// limitsDocument returns docs/reference/limits.md, which lists the limits that users can reach.
func limitsDocument(t *testing.T) string {
	template, err := os.ReadFile(limitsTemplate)
	if err != nil {
		t.Fatal(err)
	}
	source := loadSourceConstants(t)
	settings := settingRowsBySection()
	var b strings.Builder
	inPreface := true
	for i, line := range strings.Split(strings.TrimSpace(string(template)), "\n") {
		line, err := expandPlaceholders(source, line)
		if err != nil {
			t.Errorf("%s:%d: %v", limitsTemplate, i+1, err)
		}
		section, isHeading := strings.CutPrefix(line, "## ")
		if isHeading && settings[section] != "" {
			inPreface = false
		}
		switch cells := strings.Split(line, " | "); {
		case inPreface:
			b.WriteString(line + "\n")
		case isHeading:
			if !strings.HasSuffix(b.String(), "\n\n") {
				b.WriteString("\n")
			}
			b.WriteString(line + "\n\n| Limit | Default | Range | At the limit | Set by |\n|---|---|---|---|---|\n")
			b.WriteString(settings[section])
			delete(settings, section)
		case len(cells) == 3:
			fmt.Fprintf(&b, "%s | %s | fixed | %s fixed |\n", cells[0], cells[1], cells[2])
		case line != "":
			t.Errorf("%s:%d: want a row with three cells", limitsTemplate, i+1)
		}
	}
	for section := range settings {
		t.Errorf("%s lacks the section %q of allLimits", limitsTemplate, section)
	}
	if t.Failed() {
		t.FailNow() // -update must not write an incomplete page
	}
	return b.String()
}

// settingRowsBySection returns the table rows of the entries of allLimits that clients can reach.
func settingRowsBySection() map[string]string {
	rows := map[string]string{}
	section := ""
	for _, l := range allLimits {
		section = cmp.Or(l.section, section)
		if l.AtLimit == "" {
			continue
		}
		value := l.DefaultText()
		if _, err := strconv.Atoi(value); err == nil {
			value += " " + l.Unit
		}
		rows[section] += fmt.Sprintf("| %s | %s | %s | %s | `%s` |\n",
			l.Description, value, l.RangeText(), l.AtLimit, cmp.Or(l.Key, "Config."+l.Field))
	}
	return rows
}

// expandPlaceholders replaces the placeholders in a line of limitsTemplate. A literal number is an error.
func expandPlaceholders(source *sourceConstants, line string) (string, error) {
	if numbers := literalNumbers(line); numbers != nil {
		return line, fmt.Errorf("literal numbers %q; write {package.constant} instead", numbers)
	}
	for _, placeholder := range placeholderPattern.FindAllString(line, -1) {
		text, err := evaluatePlaceholder(source, placeholder)
		if err != nil {
			return line, fmt.Errorf("%s: %w", placeholder, err)
		}
		line = strings.Replace(line, placeholder, text, 1)
	}
	return line, nil
}

func evaluatePlaceholder(source *sourceConstants, placeholder string) (string, error) {
	expression, format, _ := strings.Cut(strings.Trim(placeholder, "{}"), ":")
	names := constantNamePattern.FindAllString(expression, -1)
	if names == nil {
		return "", errors.New("the expression names no constant")
	}
	for _, name := range names {
		value, err := source.lookup(name)
		if err != nil {
			return "", err
		}
		expression = strings.Replace(expression, name, fmt.Sprintf("(%d)", value), 1)
	}
	result, err := types.Eval(token.NewFileSet(), nil, token.NoPos, expression)
	if err != nil {
		return "", err
	}
	n, isInteger := constant.Int64Val(constant.ToInt(result.Value))
	switch {
	case format == "":
		return result.Value.String(), nil
	case format == "size" && isInteger && n%1024 != 0:
		return fmt.Sprintf("%d bytes", n), nil
	case format == "size" && isInteger:
		return formatSize(n), nil
	case format == "time" && isInteger:
		return formatLimitDuration(time.Duration(n)), nil
	case format == "fraction" && !isInteger:
		return result.Value.ExactString(), nil
	}
	return "", fmt.Errorf("cannot format %v as %q", result.Value, format)
}

// formatLimitDuration formats d with the largest unit that divides it evenly.
func formatLimitDuration(d time.Duration) string {
	const day, year = 24 * time.Hour, 365 * 24 * time.Hour
	for _, unit := range []struct {
		name          string
		length, least time.Duration
	}{
		{"years", year, 2 * year}, {"days", day, 2 * day},
		{"h", time.Hour, 0}, {"min", time.Minute, 0}, {"s", time.Second, 0}, {"ms", time.Millisecond, 0},
	} {
		if d%unit.length == 0 && d >= unit.least {
			return fmt.Sprintf("%d %s", d/unit.length, unit.name)
		}
	}
	return d.String()
}

func TestLimitsTemplateErrors(t *testing.T) {
	t.Parallel()
	source := loadSourceConstants(t)
	for line, want := range map[string]string{
		"at most 8 MiB":              "literal numbers",
		"an eighth of the budget":    "literal numbers",
		"{8<<20:size}":               "names no constant",
		"{wal.minMemoryBudget}":      "it is in felix/broker",
		"{wal.noSuchConstant}":       "no other package",
		"{core.MaxCores:km}":         "cannot format",
		"{1/core.MaxCores:fraction}": "cannot format",
	} {
		if _, err := expandPlaceholders(source, line); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want an error with %q", line, err, want)
		}
	}
}

func TestLimitTextsHaveNoLiteralNumbers(t *testing.T) {
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, "limits.go", nil, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	for node := range ast.Preorder(file) {
		if text, ok := node.(*ast.BasicLit); ok && text.Kind == token.STRING && literalNumbers(text.Value) != nil {
			t.Errorf("%v: %s has a literal number; format its constant, or add a row to %s",
				files.Position(text.Pos()), text.Value, limitsTemplate)
		}
	}
}
