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

// airyHeight is the height from which empty lines separate the parts.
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

// lines returns the screen: header, page and keys.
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

// room returns the lines that a page has.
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
		state = "no answer"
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
		if right = strings.TrimSpace(note + "   " + right); widthOf(left)+2+widthOf(right) <= m.Width {
			line = spread(left, right, m.Width)
		}
	}
	return line
}

// footer says which rows are shown, and names as many keys as fit.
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
		hints = []string{", earlier", ". later", "n now", "f figures"}
	case m.page == overviewPage:
		hints = []string{"s streams", "c subscribers", "b brokers", "/ find", "p pause", "q quit"}
	case m.page == streamsPage:
		hints = append(hints, enter+" shards", "o order", "/ find")
	case m.page == subscribersPage:
		hints = append(hints, "o order", "/ find")
	}
	if (m.page == overviewPage || m.page == problemsPage) && len(m.status.Problems) > 0 {
		hints = slices.Insert(hints, 0, enter+" what to do")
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
		parts = append(parts, fmt.Sprintf("with %.20q", m.Find))
	}
	return strings.Join(parts, " ")
}

// table returns that of the page with the rows at hand; nil for a page of text.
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

// length returns the rows through which the cursor moves.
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

// visible returns how many of them the screen shows below a heading.
func (m *model) visible() int { return max(m.room()-1, 1) }

// window returns the n items from first on, or as many as there are.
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

func (m *model) whyEmpty() string {
	switch {
	case m.page == problemsPage:
		return m.allClear()
	case m.status.Historical:
		return "The history has problems and figures only. n returns to the present."
	case m.page == brokersPage:
		return "You may not view brokers: felix whoami"
	case m.page == shardsPage:
		return "The stream is gone."
	case m.Find != "":
		return fmt.Sprintf("No name contains %.40q.", m.Find)
	case m.page == subscribersPage:
		return "No subscriber that you may see. To start one: felix sub STREAM"
	}
	return "No stream that you may see. To make one: felix stream create orders"
}

// overview is the first page. Its parts get room in the order problems, figures, brokers, streams.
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

// excerpt draws the start of a table of total rows in room lines, and names the key that shows the rest.
func (m *model) excerpt(t *table, rows []row, total, nameWidth, room int, key string) []string {
	if room -= 2; room < 1 || total == 0 { // an empty line and the heading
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

// mainFigures returns in, out, ack and lag, each beside its last minutes.
func (m *model) mainFigures() (lines []string) {
	widths, share := []int{20}, m.Width // of label and value; at 80 columns they end where those of the tables do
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

// sparkline draws the history of a series, in colour from where a problem that shows in it began.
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
	return m.Wrap(0, red.of("●")+" act now: users are hurt   "+amber.of("▲")+" soon: they will be\n"+help)
}

const help = `
up down   choose; also j k, page up and down, home, end
enter     what to do about a problem; the shards of a stream
esc       back, or forget what was to be found
a         all problems
s c b     streams, subscribers, brokers
f         all figures beside what is usual, the median of 24 h
/         find streams and subscribers by a part of their name
o         the next order: name, in, out, ack, behind, stored
p         pause, until p or a key that needs other rows
, .       a minute earlier, later; also left and right
< > n     an hour earlier, later; now
q         quit

Bars beside a figure are its last 15 minutes. Behind is the age of the first
record that a subscriber has not been sent.`
