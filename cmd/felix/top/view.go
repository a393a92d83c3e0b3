package top

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	tea "charm.land/bubbletea/v2"

	"felix/broker/health"
)

// minSpacedHeight is the smallest terminal height at which blank lines separate the sections.
const airyHeight = 12

func (m *model) View() tea.View {
	lines := m.lines()
	for i := range lines {
		lines[i] = m.encode(cut(lines[i], m.Width))
	}
	view := tea.NewView(strings.Join(lines, "\n"))
	view.AltScreen, view.ReportFocus = true, true
	return view
}

// screenLines returns the whole screen: the header, the page body and the key hints.
func (m *model) lines() []string {
	lines := []string{m.header()}
	if m.Height >= airyHeight {
		lines = append(lines, health.Sanitize(m.failure))
	}
	body := m.body()
	for _, line := range body[:min(len(body), m.room())] {
		if m.failure != "" {
			line = quiet.of(line)
		}
		lines = append(lines, line)
	}
	for len(lines) < m.Height-1 {
		lines = append(lines, "")
	}
	return append(lines, m.footer())[:m.Height]
}

// bodyHeight returns the number of lines available to the page body.
func (m *model) room() int {
	if m.Height >= airyHeight {
		return m.Height - 4
	}
	return max(m.Height-2, 1)
}

func (m *model) header() string {
	s, state := m.status, ""
	notes := []string{quiet.of(s.Time.UTC().Format("15:04:05 UTC"))}
	switch {
	case m.failure != "":
		state = "no response"
	case s.Historical:
		state, notes[0] = "past", s.Time.UTC().Format("Mon 2 Jan 15:04:05 UTC")
	case m.paused:
		state = "paused"
	}
	if up := len(s.Brokers); up > 1 {
		for _, b := range s.Brokers {
			if b.UnreachableFor > 0 {
				up--
			}
		}
		colour := cmp.Or(m.colourFor(seriesCodes["brokers"], anything), quiet)
		notes = append(notes, colour.of(fmt.Sprintf("%d of %d brokers", up, len(s.Brokers))))
	}
	if len(s.Problems) > 0 && m.page != overviewPage {
		worst := slices.MinFunc(s.Problems, func(a, b health.Problem) int { return cmp.Compare(a.Severity, b.Severity) })
		notes = slices.Insert(notes, 1, markOf(&worst)+number(len(s.Problems)))
	}
	left := bold.of(cutMiddle(health.Sanitize(cmp.Or(m.Name, s.Self)), m.Width/2))
	if state != "" {
		left += " " + selected.of(state)
	}
	if m.page == shardsPage {
		left += "   " + cutMiddle(health.Sanitize(m.stream.String()), m.Width/3)
	}
	line, right := left, ""
	for _, note := range notes {
		right = strings.TrimSpace(note + "   " + right)
		if widthOf(left)+2+widthOf(right) <= m.Width {
			line = spread(left, right, m.Width)
		}
	}
	return line
}

// footer returns the last line, which shows the scroll position and as many key hints as fit.
func (m *model) footer() string {
	if m.typing {
		return "find: " + health.Sanitize(m.Find) + selected.of(" ")
	}
	enter := "↵"
	if m.ASCII {
		enter = "ret"
	}
	hints := []string{"esc back"}
	switch {
	case m.page == problemPage:
		hints = append(hints, "q quit and keep the command")
	case m.status.Historical:
		hints = []string{", earlier", ". later", "n now", "f metrics"}
	case m.page == overviewPage:
		hints = []string{"s streams", "c subscribers", "b brokers", "/ find", "p pause", "q quit"}
	case m.page == streamsPage:
		hints = append(hints, enter+" shards", "o sort", "/ find")
	case m.page == subscribersPage:
		hints = append(hints, "o sort", "/ find")
	}
	if (m.page == overviewPage || m.page == problemsPage) && len(m.status.Problems) > 0 {
		hints = slices.Insert(hints, 0, enter+" details")
	}
	hint := func(text string) string {
		key, does, _ := strings.Cut(text, " ")
		return bold.of(key) + " " + quiet.of(does)
	}
	line, last := "", hint("? help")
	if position := m.position(); position != "" {
		line = position + "   "
	}
	for _, text := range hints {
		if longer := line + hint(text) + "   "; widthOf(longer+last) <= m.Width {
			line = longer
		}
	}
	return line + last
}

func (m *model) position() string {
	var parts []string
	if n := m.length(); m.page != overviewPage && n > m.visible() {
		parts = append(parts, number(m.first+1)+"-"+number(min(m.first+m.visible(), n))+" of "+number(n))
	}
	if (m.page == overviewPage || m.page.isPaged()) && m.Sort != "" {
		parts = append(parts, "by "+m.Sort)
	}
	if (m.page == overviewPage || m.page.isPaged()) && m.Find != "" {
		parts = append(parts, fmt.Sprintf("matching %.20q", m.Find))
	}
	return strings.Join(parts, " ")
}

// currentTable returns the current page's table and its loaded rows, or nil if the page has no
// table.
func (m *model) table() (*table, []row) {
	switch m.page {
	case streamsPage:
		return &streamTable, m.streamRows()
	case shardsPage:
		return &shardTable, m.shardRows()
	case subscribersPage:
		return &subscriberTable, m.subscriberRows()
	case brokersPage:
		return &brokerTable, m.brokerRows()
	case figuresPage:
		return &figureTable, m.figureRows()
	}
	return nil, nil
}

// rowCount returns the total number of scrollable rows on the current page.
func (m *model) length() int {
	switch m.page {
	case overviewPage:
		return len(m.problemRows())
	case problemsPage:
		return len(m.status.Problems)
	case streamsPage:
		return m.status.StreamCount
	case subscribersPage:
		return m.status.SubscriberCount
	case problemPage, helpPage:
		return len(m.text())
	}
	_, rows := m.table()
	return len(rows)
}

// visibleRows returns the number of rows that fit below a table header.
func (m *model) visible() int { return max(m.room()-1, 1) }

// window returns up to n items of all, starting at index first.
func window[T any](all []T, first, n int) []T {
	if first < 0 || first > len(all) {
		return nil
	}
	return all[first:min(first+n, len(all))]
}

func (m *model) body() (lines []string) {
	cursor := m.cursor - m.first + 1
	switch m.page {
	case problemPage, helpPage:
		return window(m.text(), m.first, m.visible())
	case overviewPage:
		lines, cursor = m.overview(), m.cursor
	case problemsPage:
		lines = []string{quiet.of("PROBLEM")}
		for one := range slices.Chunk(window(m.status.Problems, m.first, m.visible()), 1) {
			lines = append(lines, m.problemLine(one))
		}
	default:
		t, rows := m.table()
		first := m.first
		if m.page.isPaged() {
			first -= m.answered.Offset
		}
		lines = m.draw(t, window(rows, first, m.visible()), m.nameWidth(t, rows))
	}
	if empty := m.length() == 0; empty && m.page != overviewPage {
		return m.Wrap(0, m.whyEmpty())
	} else if !empty && m.page.hasCursor() && m.moved && cursor < len(lines) {
		lines[cursor] = selected.of(alignLeft(lines[cursor], m.Width))
	}
	return lines
}

// emptyPageText returns the message for a page without rows.
func (m *model) whyEmpty() string {
	switch {
	case m.page == problemsPage:
		return m.allClear()
	case m.status.Historical:
		return "The history contains only problems and metrics. Press n to return to the present."
	case m.page == brokersPage:
		return "You lack permission to view brokers. See: felix whoami"
	case m.page == shardsPage:
		return "The stream no longer exists."
	case m.Find != "":
		return fmt.Sprintf("No name contains %.40q.", m.Find)
	case m.page == subscribersPage:
		return "No subscribers are visible to you. To start one: felix sub STREAM"
	}
	return "No streams are visible to you. To create one: felix stream create orders"
}

// overview returns the lines of the start page. Space goes first to problems, then to metrics,
// brokers and streams.
func (m *model) overview() (lines []string) {
	for _, problems := range m.problemRows() {
		lines = append(lines, m.problemLine(problems))
	}
	if lines == nil {
		lines = []string{m.allClear()}
	}
	left := func() int {
		if m.once {
			return math.MaxInt
		}
		return m.room() - len(lines)
	}
	if m.status.Historical {
		rows := m.figureRows()
		return append(lines, m.excerpt(&figureTable, rows, len(rows), m.nameWidth(&figureTable, rows), left(), "f")...)
	}
	if m.Height >= airyHeight {
		lines = append(lines, "")
	}
	lines = append(lines, m.mainFigures()...)
	streams, brokers := m.streamRows(), m.brokerRows()
	nameWidth := m.nameWidth(&streamTable, slices.Concat(streams, brokers))
	below := m.excerpt(&brokerTable, brokers, len(brokers), nameWidth, max(left()/2, left()-len(streams)-2), "b")
	if len(streams) == 0 {
		lines = append(lines, "", quiet.of(m.whyEmpty()))
	}
	above := m.excerpt(&streamTable, streams, m.status.StreamCount, nameWidth, left()-len(below), "s")
	return slices.Concat(lines, above, below)
}

// tableExcerpt draws the first rows of a table with total rows in at most height lines. If rows are
// left out, the last line names the key that shows them.
func (m *model) excerpt(t *table, rows []row, total, nameWidth, room int, key string) []string {
	room -= 2 // the blank line and the header
	if room < 1 || total == 0 {
		return nil
	}
	if total > room {
		rows = window(rows, 0, room-1)
	}
	lines := append([]string{""}, m.draw(t, rows, nameWidth)...)
	if m.once {
		key = "-o json"
	}
	if total > len(rows) {
		lines = append(lines, quiet.of(number(total-len(rows))+" more: ")+bold.of(key))
	}
	return lines
}

// mainMetrics returns the publish rate, delivery rate, ack latency and lag, each with a sparkline
// of its recent history.
func (m *model) mainFigures() (lines []string) {
	// widths holds the width of each label and value. At 80 columns they line up with the tables.
	widths, share := []int{20}, m.Width
	if m.Width >= standard {
		widths, share = []int{20, 19}, (m.Width-2)/2
	}
	for i, s := range health.AllSeries[:4] {
		label := quiet.of(strings.ReplaceAll(s.Name, "_", " "))
		value := cmp.Or(m.colourFor(seriesCodes[s.Name], anything), bold).of(figure(m.status.Metrics, s))
		text, usual := spread(label, value, widths[i%len(widths)]), ""
		if m.Width >= wide {
			usual = quiet.of(alignLeft("  usually "+figure(m.status.Baseline, s), 21))
		}
		if left := share - widths[0] - widthOf(usual) - tailGap; left > 0 {
			text += usual + spaces(tailGap) + alignLeft(m.sparkline(s.Name, left), left)
		}
		if i%len(widths) == 0 {
			lines = append(lines, text)
		} else {
			lines[len(lines)-1] += spaces(tailGap) + text
		}
	}
	return lines
}

// sparkline draws the history of the named series. Bars are coloured from the time at which a
// related problem began.
func (m *model) sparkline(name string, width int) string {
	at := slices.IndexFunc(m.history.Series, func(l health.SeriesValues) bool { return l.Name == name })
	if at < 0 {
		return ""
	}
	var values []float64
	for _, value := range m.history.Series[at].Values {
		if value == nil {
			values = append(values, math.NaN())
		} else {
			values = append(values, float64(*value))
		}
	}
	return bars(values, max(scaleOf(values), m.status.Baseline[name]), width, func(i int) style {
		end := m.history.From.Add(time.Duration(i+1) * m.history.Step.Duration())
		return m.colourFor(seriesCodes[name], func(p *health.Problem) bool { return p.Since.Before(end) })
	})
}

func (m *model) text() []string {
	if m.page == problemPage {
		return m.problemText()
	}
	return m.Wrap(0, red.of("●")+" act now: users are affected   "+amber.of("▲")+" soon: they will be\n"+help)
}

const help = `
up down   select a row; also j k, page up and down, home, end
enter     show a problem's details or a stream's shards
esc       go back, or clear the search
a         all problems
s c b     streams, subscribers, brokers
f         all metrics with their baselines (24-hour medians)
/         search streams and subscribers by name
o         change the sort order: name, in, out, ack, lag, stored
p         pause until p is pressed again or other rows are needed
, .       a minute earlier, later; also left and right
< > n     an hour earlier, later; now
q         quit

The bars next to a metric show its last 15 minutes. Lag is the age of the oldest
record that has not been sent to a subscriber.`
