package clidoc

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// CheckPages returns a message for each unknown subcommand or flag of root that occurs in a Markdown
// file below dir. It skips CHANGELOG.md, which also names commands that were removed.
func CheckPages(root *cobra.Command, dir string) (mistakes []string, err error) {
	err = filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && path != dir && isSkippedDir(entry.Name()):
			return filepath.SkipDir
		case filepath.Ext(path) != ".md" || entry.Name() == "CHANGELOG.md":
			return nil
		}
		page, err := os.ReadFile(path)
		for _, mistake := range CheckPage(root, string(page)) {
			mistakes = append(mistakes, path+": "+mistake)
		}
		return err
	})
	return mistakes, err
}

// isSkippedDir reports whether a directory is hidden or holds the files of other projects.
func isSkippedDir(name string) bool {
	return strings.HasPrefix(name, ".") || slices.Contains([]string{"node_modules", "target", "vendor"}, name)
}

var (
	inlineCode = regexp.MustCompile("`[^`]+`")
	quoted     = regexp.MustCompile(`'[^']*'|"[^"]*"`)
	comment    = regexp.MustCompile(`(^|\s)#.*`)
	prompt     = regexp.MustCompile(`^\s*[\w-]*\$ `)
	// separator matches the shell syntax after which another command can begin.
	separator = regexp.MustCompile("\\s\\|\\|?\\s|&&|;|\\$\\(|[()`]|\\s--\\s")
	// prefix matches a word that can precede the name of a program.
	prefix      = regexp.MustCompile(`^(sudo|env|exec|time|do|then|until|while|if|\w+=.*)$`)
	commandName = regexp.MustCompile(`^[a-z][a-z0-9-]*$`)
	flagWord    = regexp.MustCompile(`^\[?(--?)([a-zA-Z][\w-]*)(=?)`)
)

// CheckPage is like CheckPages for the text of one page.
func CheckPage(root *cobra.Command, page string) (mistakes []string) {
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
	for _, line := range codeLines(page) {
		code := comment.ReplaceAllString(quoted.ReplaceAllString(line, "TEXT"), "")
		for _, command := range separator.Split(code, -1) {
			words := strings.Fields(command)
			for len(words) > 0 && prefix.MatchString(words[0]) {
				words = words[1:]
			}
			if len(words) > 2 && words[0] == "go" && words[1] == "run" {
				words = words[2:]
			}
			if len(words) == 0 || filepath.Base(words[0]) != root.Name() {
				continue
			}
			if err := checkArguments(root, words[1:]); err != nil {
				mistakes = append(mistakes, fmt.Sprintf("%v in %q", err, strings.TrimSpace(line)))
			}
		}
	}
	return mistakes
}

// codeLines returns the inline code of a page and the lines of its code blocks. From a console
// block it returns only the commands, and from a block in a programming language nothing.
func codeLines(page string) (lines []string) {
	var prose strings.Builder
	var language string
	var inBlock bool
	for line := range strings.Lines(strings.ReplaceAll(page, "\\\n", " ")) {
		fenceLanguage, isFence := strings.CutPrefix(strings.TrimSpace(line), "```")
		switch {
		case isFence:
			inBlock = !inBlock
			language = fenceLanguage
		case prompt.MatchString(line):
			lines = append(lines, prompt.ReplaceAllString(line, ""))
		case inBlock && slices.Contains([]string{"", "sh", "bash", "shell"}, language):
			lines = append(lines, line)
		case inBlock && language == "text" && strings.HasPrefix(line, "  felix"):
			lines = append(lines, line) // an example in a help text
		case inBlock:
		case strings.HasPrefix(line, "    ") && !strings.Contains(line, "`"):
			lines = append(lines, line)
		default:
			prose.WriteString(line)
		}
	}
	for _, span := range inlineCode.FindAllString(prose.String(), -1) {
		lines = append(lines, prompt.ReplaceAllString(strings.Trim(span, "`"), ""))
	}
	return lines
}

// checkArguments returns an error for the first unknown subcommand or flag in args. Placeholders
// such as NAME are ignored.
func checkArguments(cmd *cobra.Command, args []string) error {
	positional := false
	for i := 0; i < len(args); i++ {
		if match := flagWord.FindStringSubmatch(args[i]); match != nil {
			takesValue, err := lookupFlag(cmd, match[1], match[2])
			if err != nil {
				return err
			}
			if takesValue && match[3] == "" {
				i++
			}
			continue
		}
		if positional || !cmd.HasSubCommands() || !commandName.MatchString(args[i]) {
			positional = true
			continue
		}
		index := slices.IndexFunc(cmd.Commands(), func(sub *cobra.Command) bool {
			return sub.Name() == args[i] || sub.HasAlias(args[i])
		})
		if index < 0 {
			return fmt.Errorf("%s has no command %q", cmd.CommandPath(), args[i])
		}
		cmd = cmd.Commands()[index]
	}
	return nil
}

// lookupFlag reports whether a flag of cmd takes a value. dashes is "-" or "--".
func lookupFlag(cmd *cobra.Command, dashes, name string) (takesValue bool, err error) {
	cmd.InitDefaultHelpFlag() // also adds the inherited flags to cmd.Flags
	flag := cmd.Flags().Lookup(name)
	if dashes == "-" {
		flag = cmd.Flags().ShorthandLookup(name[:1])
	}
	if flag == nil {
		return false, fmt.Errorf("%s has no flag %s%s", cmd.CommandPath(), dashes, name)
	}
	hasAttachedValue := dashes == "-" && len(name) > 1
	return flag.NoOptDefVal == "" && !hasAttachedValue, nil
}
