package main

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// A manPage describes the man page of a program. The page is generated from the program's help
// output, so the two always agree and the program needs no man page generator.
type manPage struct {
	program, section, shortDescription string
	helpFlag                           string
	closingSections                    string // final sections, in roff
}

var manPages = []manPage{
	{"felix", "1", "publish to, subscribe to and administer a felix broker", "--help", `.SH EXIT STATUS
0 ok, 1 failure, 2 usage, 3 not found, 4 denied, 5 unavailable or timed out, 6 conflict.
.SH SEE ALSO
.BR felixd (8),
/usr/share/doc/felix
`},
	{"felixd", "8", "run a felix broker", "--help-all", `.SH SIGNALS
SIGHUP reloads the configuration. SIGTERM transfers leadership, completes accepted requests and exits.
A second SIGTERM exits immediately.
.SH FILES
The service has its settings in /etc/felix/felix.yaml and its data in /var/lib/felix/data.
.SH SEE ALSO
.BR felix (1),
/usr/share/doc/felix
`},
}

// completionPaths maps each shell to the path of a program's completion script below /usr.
var completionPaths = map[string]string{
	"bash": "share/bash-completion/completions/%s",
	"fish": "share/fish/vendor_completions.d/%s.fish",
	"zsh":  "share/zsh/site-functions/_%s",
}

// buildDocumentation returns the architecture-independent files below /usr: documentation, man
// pages, completions and license notices. bin is a directory with executables for the host.
func (r *release) buildDocumentation(bin string) (fileTree, error) {
	docs, err := loadTree(r.root, "docs")
	if err != nil {
		return nil, err
	}
	usr := fileTree{}
	for name, content := range docs.replacePathPrefix("docs/", "share/doc/felix/") {
		if strings.HasSuffix(name, ".md") {
			usr[name] = content
		}
	}
	for _, m := range manPages {
		runProgram := func(args ...string) (string, error) {
			cmd := exec.Command(filepath.Join(bin, m.program), args...)
			cmd.Env = []string{}
			return commandOutput(cmd)
		}
		body, err := helpToRoff(runProgram, m.helpFlag, m.program)
		if err != nil {
			return nil, err
		}
		usr[fmt.Sprintf("share/man/man%s/%s.%[1]s.gz", m.section, m.program)] = gzipped(fmt.Appendf(nil,
			".TH %s %s %s \"felix %s\"\n.ad l\n.nh\n.SH NAME\n%s \\- %s\n.SH DESCRIPTION\n%s%s",
			strings.ToUpper(m.program), m.section, r.commitTime.Format(time.DateOnly), r.version,
			m.program, m.shortDescription, body, m.closingSections))
		for shell, pathFormat := range completionPaths {
			script, err := runProgram("completion", shell)
			if err != nil {
				return nil, err
			}
			usr[fmt.Sprintf(pathFormat, m.program)] = []byte(script + "\n")
		}
	}
	usr[noticesFile], err = r.collectLicenseNotices()
	return usr, err
}

var (
	escapeRoff = strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, "`", `\(ga`, "\n", "\n\\&").Replace
	// These patterns match a row of cobra's flag list and command list: a name and its description.
	helpFlagRowPattern    = regexp.MustCompile(`(?m)^ +(-.*?)  +(.*)$`)
	helpCommandRowPattern = regexp.MustCompile(`(?m)^  (\S+) +(.*)$`)
)

// helpToRoff converts the help of a command and all its subcommands to roff. words is the command
// line that names the command, and runProgram runs the program with the given arguments.
func helpToRoff(runProgram func(...string) (string, error), helpFlag string, words ...string) (string, error) {
	help, err := runProgram(append(slices.Clone(words[1:]), helpFlag)...)
	if err != nil {
		return "", err
	}
	var own, below strings.Builder
	for paragraph := range strings.SplitSeq(help, "\n\n") {
		switch title, rows, _ := strings.Cut(paragraph, ":\n"); {
		// already at the top of the page
		case title == "Global Flags", strings.HasPrefix(paragraph, `Use "`):
		case title == "Flags":
			for _, row := range helpFlagRowPattern.FindAllStringSubmatch(rows, -1) {
				if row[1] != "-h, --help" {
					fmt.Fprintf(&own, ".TP\n\\fB%s\\fR\n\\&%s\n", escapeRoff(row[1]), escapeRoff(row[2]))
				}
			}
		case title == "Available Commands":
			for _, row := range helpCommandRowPattern.FindAllStringSubmatch(rows, -1) {
				command := append(slices.Clone(words), row[1])
				text, err := helpToRoff(runProgram, "--help", command...)
				if err != nil {
					return "", err
				}
				fmt.Fprintf(&below, ".SS %s\n%s", escapeRoff(strings.Join(command, " ")), text)
			}
		default:
			// Roff reflows prose, but starts a new line at each indented line.
			fmt.Fprintf(&own, ".PP\n\\&%s\n", strings.ReplaceAll(escapeRoff(paragraph), "\n\\& ", "\n "))
		}
	}
	if len(words) == 1 {
		own.WriteString(".SH COMMANDS\n")
	}
	return own.String() + below.String(), nil
}
