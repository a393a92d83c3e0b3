package top

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/charmbracelet/x/ansi"

	"felix/broker/health"
)

func colourOf(p *health.Problem) style {
	if p.Severity == health.ActNow {
		return red
	}
	return amber
}

// severityMarker returns a symbol whose colour and shape both indicate the severity of p.
func markOf(p *health.Problem) string {
	if p.Severity == health.ActNow {
		return red.of("●") + " "
	}
	return amber.of("▲") + " "
}

// colourFor returns the colour of the most severe problem that has one of the codes and satisfies
// matches.
func (m *model) colourFor(codes []health.Code, about func(*health.Problem) bool) (colour style) {
	for i := range m.status.Problems {
		if p := &m.status.Problems[i]; colour != red && slices.Contains(codes, p.Code) && about(p) {
			colour = colourOf(p)
		}
	}
	return colour
}

var measurement = regexp.MustCompile(`( -?\d[\d.,]* (%|(ms|s|min|h|d|[KMGT]iB)\b))+`)

// highlightedText returns the text of a problem with its first measurement in colour.
func sentence(p *health.Problem) string {
	text := health.Sanitize(p.Text)
	if at := measurement.FindStringIndex(text); at != nil {
		return text[:at[0]] + colourOf(p).of(text[at[0]:at[1]]) + text[at[1]:]
	}
	return text
}

func period(p *health.Problem, now time.Time) string {
	if p.Until.IsZero() {
		return "since " + clock(p.Since, now)
	}
	return clock(p.Since, now) + " to " + clock(p.Until, now)
}

// Describe formats all details of a problem. The last line is the suggested command, which is never
// wrapped.
func (t Terminal) Describe(p *health.Problem, now time.Time) []string {
	about := fmt.Sprintf("%s, %s, %s UTC", p.Code, strings.ReplaceAll(string(p.Severity), "-", " "), period(p, now))
	if p.Cause != "" {
		about += "; possibly caused by " + string(p.Cause)
	}
	lines := strings.Split(markOf(p)+strings.TrimSpace(strings.Join(t.Wrap(2, sentence(p)), "\n")), "\n")
	add := func(look style, indent int, text string) {
		for _, line := range t.Wrap(indent, health.Sanitize(text)) {
			lines = append(lines, look.of(line))
		}
	}
	add(quiet, 2, about)
	add(normal, 2, p.Impact)
	for _, evidence := range p.Evidence {
		add(quiet, 2, "- "+evidence)
	}
	if len(p.Keys) > 0 {
		add(normal, 2, "Hottest keys: "+keysText(p.Keys))
	}
	add(normal, 2, p.Advice)
	return append(lines, spaces(4)+bold.of(health.Sanitize(p.Command)))
}

func keysText(keys []health.HotKey) string {
	var texts []string
	for _, k := range keys {
		texts = append(texts, fmt.Sprintf("%q %s", k.Key, percent(k.Share)))
	}
	return strings.Join(texts, ", ")
}

// ByCode splits problems into runs of consecutive problems with the same code. The results share
// memory with problems.
func ByCode(problems []health.Problem) (groups [][]health.Problem) {
	start := 0
	for i, p := range problems {
		if i+1 == len(problems) || problems[i+1].Code != p.Code {
			groups = append(groups, problems[start:i+1])
			start = i + 1
		}
	}
	return groups
}

// problemRows groups the problems into lines for the overview. Each problem gets its own line if
// all fit. Otherwise each code gets a line, and the last line takes all remaining problems.
func (m *model) problemRows() [][]health.Problem {
	room, problems := min(max(m.room()/3, 3), m.room()), m.status.Problems
	if m.once || len(problems) <= room {
		return slices.Collect(slices.Chunk(problems, 1))
	}
	rows := ByCode(problems)
	if len(rows) > room {
		rows = append(rows[:room-1], slices.Concat(rows[room-1:]...))
	}
	return rows
}

// problemLine formats the first of problems and counts the others. The time and the code are
// dropped if the text needs their space.
func (m *model) problemLine(problems []health.Problem) string {
	p, mark := &problems[0], markOf(&problems[0])
	if i := slices.IndexFunc(problems, func(p health.Problem) bool { return p.Severity == health.ActNow }); i >= 0 {
		mark = markOf(&problems[i])
	}
	text, when := mark+sentence(p), period(p, m.status.Time)
	if others := len(problems) - 1; others > 0 {
		more := " +" + number(others)
		if m.Width >= narrow && problems[others].Code == p.Code {
			more += " similar"
		} else if m.Width >= narrow {
			more += " others"
		}
		text = cut(text, m.Width-len(more)) + bold.of(more)
	}
	if m.once || m.Width >= wide {
		when = health.Sanitize(string(p.Code)) + "   " + when
	}
	if line := spread(text, quiet.of(when), m.Width); m.once || widthOf(line) <= m.Width {
		return line
	}
	return text
}

// noProblemsText returns the line that is shown when there are no problems. It mentions a recently
// resolved problem, for an operator who was alerted about it.
func (m *model) allClear() string {
	switch {
	case m.status.Historical && len(m.status.Metrics) == 0:
		return "No metrics for that time: the broker was not running, or you lack permission."
	case m.status.Historical:
		return quiet.of("No problems at that time.")
	}
	for _, p := range m.history.Problems {
		if !p.Until.IsZero() {
			return quiet.of("No problems. Resolved at " + clock(p.Until, m.status.Time) + ": " + health.Sanitize(p.Text))
		}
	}
	return quiet.of("No problems.")
}

// selectedProblem returns the current state of the problem on problemPage, or nil if it has been
// resolved.
func (m *model) openProblem() *health.Problem {
	for i, p := range m.status.Problems {
		if p.Code == m.problem.Code && p.Subject == m.problem.Subject {
			return &m.status.Problems[i]
		}
	}
	return nil
}

// problemText returns the lines of problemPage.
func (m *model) problemText() []string {
	p := m.openProblem()
	if p == nil {
		return m.Wrap(0, "Resolved: "+health.Sanitize(m.problem.Text))
	}
	lines := m.Describe(p, m.status.Time)
	lines[len(lines)-1] = "" // the command is added below, wrapped to the screen width
	for line := range strings.SplitSeq(ansi.HardwrapWc(spaces(4)+health.Sanitize(p.Command), m.Width, true), "\n") {
		lines = append(lines, bold.of(line))
	}
	if kind := health.KindOf(p.Code); kind != nil {
		for paragraph := range strings.SplitSeq(kind.Help, "\n\n") {
			lines = append(lines, "")
			for _, line := range m.Wrap(2, health.Sanitize(paragraph)) {
				lines = append(lines, quiet.of(line))
			}
		}
	}
	return lines
}
