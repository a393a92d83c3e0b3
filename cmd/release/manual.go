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

// A manual is the man page of a program. It is made of the program's help, so the two cannot disagree, and the program
// carries no generator.
type manual struct {
	program, section, purpose string
	helpFlag                  string
	end                       string // roff
}

var manuals = []manual{
	{"felix", "1", "publish to, subscribe to and look after a felix broker", "--help", `.SH EXIT STATUS
0 ok, 1 failure, 2 usage, 3 not found, 4 denied, 5 unavailable or timed out, 6 conflict.
.SH SEE ALSO
.BR felixd (8),
/usr/share/doc/felix
`},
	{"felixd", "8", "run a felix broker", "--help-all", `.SH SIGNALS
SIGHUP reloads the configuration. SIGTERM hands over, finishes what was accepted, and ends; a second one ends at once.
.SH FILES
The service has its settings in /etc/felix/felix.yaml and its data in /var/lib/felix/data.
.SH SEE ALSO
.BR felix (1),
/usr/share/doc/felix
`},
}

// completions says where each shell looks for the completion of a program.
var completions = map[string]string{
	"bash": "share/bash-completion/completions/%s",
	"fish": "share/fish/vendor_completions.d/%s.fish",
	"zsh":  "share/zsh/site-functions/_%s",
}

// documents returns what all architectures have below /usr. The programs in the directory bin run on this machine.
func (r *release) documents(bin string) (tree, error) {
	docs, err := load(r.root, "docs")
	if err != nil {
		return nil, err
	}
	usr := tree{}
	for name, content := range docs.moved("docs/", "share/doc/felix/") {
		if strings.HasSuffix(name, ".md") {
			usr[name] = content
		}
	}
	for _, m := range manuals {
		ask := func(args ...string) (string, error) {
			cmd := exec.Command(filepath.Join(bin, m.program), args...)
			cmd.Env = []string{}
			return output(cmd)
		}
		body, err := describe(ask, m.helpFlag, m.program)
		if err != nil {
			return nil, err
		}
		usr[fmt.Sprintf("share/man/man%s/%s.%[1]s.gz", m.section, m.program)] = gzipped(fmt.Appendf(nil,
			".TH %s %s %s \"felix %s\"\n.ad l\n.nh\n.SH NAME\n%s \\- %s\n.SH DESCRIPTION\n%s%s",
			strings.ToUpper(m.program), m.section, r.time.Format(time.DateOnly), r.version, m.program, m.purpose, body, m.end))
		for shell, place := range completions {
			script, err := ask("completion", shell)
			if err != nil {
				return nil, err
			}
			usr[fmt.Sprintf(place, m.program)] = []byte(script + "\n")
		}
	}
	usr[noticesFile], err = r.notices()
	return usr, err
}

var (
	escape = strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, "`", `\(ga`, "\n", "\n\\&").Replace
	// The rows of cobra's lists: a term, and what it means.
	flagRow    = regexp.MustCompile(`(?m)^ +(-.*?)  +(.*)$`)
	commandRow = regexp.MustCompile(`(?m)^  (\S+) +(.*)$`)
)

// describe returns as roff the help of a command, which is given by its words, and of all commands below it.
func describe(ask func(...string) (string, error), helpFlag string, words ...string) (string, error) {
	help, err := ask(append(slices.Clone(words[1:]), helpFlag)...)
	if err != nil {
		return "", err
	}
	var own, below strings.Builder
	for paragraph := range strings.SplitSeq(help, "\n\n") {
		switch title, rows, _ := strings.Cut(paragraph, ":\n"); {
		case title == "Global Flags", strings.HasPrefix(paragraph, `Use "`): // the top of the page has them
		case title == "Flags":
			for _, row := range flagRow.FindAllStringSubmatch(rows, -1) {
				if row[1] != "-h, --help" {
					fmt.Fprintf(&own, ".TP\n\\fB%s\\fR\n\\&%s\n", escape(row[1]), escape(row[2]))
				}
			}
		case title == "Available Commands":
			for _, row := range commandRow.FindAllStringSubmatch(rows, -1) {
				command := append(slices.Clone(words), row[1])
				text, err := describe(ask, "--help", command...)
				if err != nil {
					return "", err
				}
				fmt.Fprintf(&below, ".SS %s\n%s", escape(strings.Join(command, " ")), text)
			}
		default:
			// Roff fills prose, and breaks the line before one that is indented.
			fmt.Fprintf(&own, ".PP\n\\&%s\n", strings.ReplaceAll(escape(paragraph), "\n\\& ", "\n "))
		}
	}
	if len(words) == 1 {
		own.WriteString(".SH COMMANDS\n")
	}
	return own.String() + below.String(), nil
}
