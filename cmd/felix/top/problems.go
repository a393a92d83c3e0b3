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

func severityColour(p *health.Problem) style {
	if p.Severity == health.SeverityActNow {
		return red
	}
	return amber
}

// severityMarker returns a symbol whose colour and shape both indicate the severity of p.
func severityMarker(p *health.Problem) string {
	if p.Severity == health.SeverityActNow {
		return red.render("●") + " "
	}
	return amber.render("▲") + " "
}

// worstProblemColour returns the colour of the most severe current problem that has one of the
// given codes and that the matches function accepts. It returns the normal style if there is no
// such problem.
func (m *model) worstProblemColour(codes []health.Code, matches func(*health.Problem) bool) (colour style) {
	for i := range m.status.Problems {
		if p := &m.status.Problems[i]; colour != red && slices.Contains(codes, p.Code) && matches(p) {
			colour = severityColour(p)
		}
	}
	return colour
}

var measurementPattern = regexp.MustCompile(`( -?\d[\d.,]* (%|(ms|s|min|h|d|[KMGT]iB)\b))+`)

// highlightMeasurement returns the text of a problem with its first measurement in colour.
func highlightMeasurement(p *health.Problem) string {
	text := health.Sanitize(p.Description)
	if at := measurementPattern.FindStringIndex(text); at != nil {
		return text[:at[0]] + severityColour(p).render(text[at[0]:at[1]]) + text[at[1]:]
	}
	return text
}

func formatProblemPeriod(p *health.Problem, now time.Time) string {
	if p.Until.IsZero() {
		return "since " + formatTimeOfDay(p.Since, now)
	}
	return formatTimeOfDay(p.Since, now) + " to " + formatTimeOfDay(p.Until, now)
}

// DescribeProblem formats all details of a problem. The last line is the suggested command, which
// is never wrapped.
func (t Terminal) DescribeProblem(p *health.Problem, now time.Time) []string {
	about := fmt.Sprintf("%s, %s, %s UTC", p.Code, strings.ReplaceAll(string(p.Severity), "-", " "), formatProblemPeriod(p, now))
	if p.Cause != "" {
		about += "; possibly caused by " + string(p.Cause)
	}
	lines := strings.Split(severityMarker(p)+strings.TrimSpace(strings.Join(t.Wrap(2, highlightMeasurement(p)), "\n")), "\n")
	add := func(look style, indent int, text string) {
		for _, line := range t.Wrap(indent, health.Sanitize(text)) {
			lines = append(lines, look.render(line))
		}
	}
	add(dim, 2, about)
	add(normal, 2, p.Impact)
	for _, evidence := range p.Evidence {
		add(dim, 2, "- "+evidence)
	}
	if len(p.HotKeys) > 0 {
		add(normal, 2, "Hottest keys: "+formatHotKeys(p.HotKeys))
	}
	add(normal, 2, p.Advice)
	return append(lines, spaces(4)+bold.render(health.Sanitize(p.SuggestedCommand)))
}

func formatHotKeys(keys []health.HotKey) string {
	var texts []string
	for _, k := range keys {
		texts = append(texts, fmt.Sprintf("%q %s", k.Key, formatPercent(k.RecordFraction)))
	}
	return strings.Join(texts, ", ")
}

// GroupProblemsByCode splits problems into runs of consecutive problems with the same code. The
// groups are subslices of the argument.
func GroupProblemsByCode(problems []health.Problem) (groups [][]health.Problem) {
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
	height, problems := min(max(m.bodyHeight()/3, 3), m.bodyHeight()), m.status.Problems
	if m.printOnce || len(problems) <= height {
		return slices.Collect(slices.Chunk(problems, 1))
	}
	rows := GroupProblemsByCode(problems)
	if len(rows) > height {
		rows = append(rows[:height-1], slices.Concat(rows[height-1:]...))
	}
	return rows
}

// formatProblemLine returns one line that describes the first of the given problems and states how
// many others there are. The line omits the problem's time and code if the description needs their
// space.
func (m *model) formatProblemLine(problems []health.Problem) string {
	p, mark := &problems[0], severityMarker(&problems[0])
	if i := slices.IndexFunc(problems, func(p health.Problem) bool { return p.Severity == health.SeverityActNow }); i >= 0 {
		mark = severityMarker(&problems[i])
	}
	text, when := mark+highlightMeasurement(p), formatProblemPeriod(p, m.status.Time)
	if others := len(problems) - 1; others > 0 {
		more := " +" + formatNumber(others)
		if m.Width >= narrowTerminalWidth && problems[others].Code == p.Code {
			more += " similar"
		} else if m.Width >= narrowTerminalWidth {
			more += " others"
		}
		text = truncate(text, m.Width-len(more)) + bold.render(more)
	}
	if m.printOnce || m.Width >= wideTerminalWidth {
		when = health.Sanitize(string(p.Code)) + "   " + when
	}
	if line := justify(text, dim.render(when), m.Width); m.printOnce || displayWidth(line) <= m.Width {
		return line
	}
	return text
}

// noProblemsText returns the line that is shown when there are no problems. It mentions a recently
// resolved problem, for an operator who was alerted about it.
func (m *model) noProblemsText() string {
	switch {
	case m.status.Historical && len(m.status.Metrics) == 0:
		return "No metrics for that time: the broker was not running, or you lack permission."
	case m.status.Historical:
		return dim.render("No problems at that time.")
	}
	for _, p := range m.history.Problems {
		if !p.Until.IsZero() {
			return dim.render("No problems. Resolved at " + formatTimeOfDay(p.Until, m.status.Time) + ": " +
				health.Sanitize(p.Description))
		}
	}
	return dim.render("No problems.")
}

// selectedProblem returns the current state of the problem on problemDetailPage, or nil if it has
// been resolved.
func (m *model) selectedProblem() *health.Problem {
	for i, p := range m.status.Problems {
		if p.Code == m.openedProblem.Code && p.Subject == m.openedProblem.Subject {
			return &m.status.Problems[i]
		}
	}
	return nil
}

// problemDetailLines returns the lines of problemDetailPage.
func (m *model) problemDetailLines() []string {
	p := m.selectedProblem()
	if p == nil {
		return m.Wrap(0, "Resolved: "+health.Sanitize(m.openedProblem.Description))
	}
	lines := m.DescribeProblem(p, m.status.Time)
	lines[len(lines)-1] = "" // the command is added below, wrapped to the screen width
	for line := range strings.SplitSeq(ansi.HardwrapWc(spaces(4)+health.Sanitize(p.SuggestedCommand), m.Width, true), "\n") {
		lines = append(lines, bold.render(line))
	}
	if kind := health.KindOf(p.Code); kind != nil {
		for paragraph := range strings.SplitSeq(kind.Help, "\n\n") {
			lines = append(lines, "")
			for _, line := range m.Wrap(2, health.Sanitize(paragraph)) {
				lines = append(lines, dim.render(line))
			}
		}
	}
	return lines
}
