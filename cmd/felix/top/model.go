package top

import (
	"cmp"
	"context"
	"io"
	"slices"
	"time"
	"unicode/utf8"

	tea "charm.land/bubbletea/v2"
	"github.com/charmbracelet/colorprofile"

	"felix/broker/health"
)

const (
	// unfocusedInterval is the refresh interval while the terminal window does not have the focus.
	unfocusedInterval = 10 * time.Second
	// resizeDelay is how long a new terminal size must be stable before it is drawn. Dragging a
	// window corner sends dozens of sizes, and each would redraw the whole screen.
	resizeDelay = 100 * time.Millisecond
	// rowsPerRefresh is the number of table rows that may be redrawn per refresh, on average. A
	// longer table is redrawn only every few refreshes, which keeps the output of a busy 200x60
	// screen below 1 KB/s (TestTopOutputRate).
	rowsPerRefresh = 24
	maxFindBytes   = 256
)

// bidiOff and bidiOn switch bidirectional text support (ECMA-48 mode 8). While it is on, some
// terminals reverse the numbers that follow a right-to-left name.
const bidiOff, bidiOn = "\x1b[8l", "\x1b[8h"

// A Request selects the status data to fetch from the broker.
type Request struct {
	health.Query
	At time.Time // zero means the current status
}

// Config specifies the terminal, the initial view and the data source.
type Config struct {
	Terminal
	Name       string // context name for the header; if empty, the broker's name is shown
	Find, Sort string // as in health.Query
	At         time.Time
	// Fetch returns a status and the 15 minutes of history before it.
	Fetch func(context.Context, Request) (*health.Status, *health.HistoryRange, error)
}

// A page identifies one of the screens.
type page int

const (
	overviewPage page = iota
	problemsPage
	problemPage
	streamsPage
	shardsPage
	subscribersPage
	brokersPage
	metricsPage
	helpPage
)

var pageKeys = map[string]page{
	"a": problemsPage, "s": streamsPage, "c": subscribersPage, "b": brokersPage, "f": metricsPage, "?": helpPage,
}

// isPaged reports whether the broker paginates the rows of p.
func (p page) isPaged() bool { return p == streamsPage || p == subscribersPage }

// hasCursor reports whether Enter opens a row of p. Other pages only scroll.
func (p page) hasCursor() bool { return p == overviewPage || p == problemsPage || p == streamsPage }

// A viewState is a page and the scroll position within it.
type viewState struct {
	page             page
	firstRow, cursor int               // row indexes; firstRow <= cursor < firstRow+visibleRows()
	cursorVisible    bool              // set once the user has moved the cursor
	problem          health.Problem    // the problem shown on problemPage
	stream           health.StreamName // the stream shown on shardsPage
}

// model is the Bubble Tea model. It holds all state of the user interface.
type model struct {
	Config
	viewState
	backStack []viewState // views that Esc returns to; when empty, Esc opens the overview
	printOnce bool        // print once instead of filling the screen, so nothing is truncated

	status         *health.Status
	history        *health.HistoryRange
	loaded         Request // the request that returned status and history
	fetchError     string  // error text of the last request, or ""
	staleRefreshes int     // responses since the stream and subscriber rows were last updated

	ctx context.Context
	// requested is the most recently sent request.
	requested  Request
	requestSeq int // number of the latest request; older responses and timers are ignored
	cancel     context.CancelFunc

	resizeSeq                      int // number of the latest resize; older resize timers are ignored
	editingFind, paused, unfocused bool
}

// Messages for the Bubble Tea event loop.
type (
	refreshMsg  struct{ seq int }
	responseMsg struct {
		seq     int
		status  *health.Status
		history *health.HistoryRange
		err     error
	}
	resizeStartedMsg tea.WindowSizeMsg
	resizeSettledMsg struct {
		tea.WindowSizeMsg
		seq int
	}
)

// newModel fetches the initial status, so that a wrong address or key is reported as an error
// instead of an empty screen.
func newModel(ctx context.Context, c Config) (m *model, err error) {
	c.Width, c.Height = cmp.Or(c.Width, 80), cmp.Or(c.Height, 24)
	m = &model{Config: c, ctx: ctx, cancel: func() {}}
	m.requested, m.loaded = m.request(), m.request()
	m.status, m.history, err = c.Fetch(ctx, m.requested)
	return m, err
}

// Once prints the overview with all problems, without truncating any text.
func Once(ctx context.Context, c Config, out io.Writer) error {
	m, err := newModel(ctx, c)
	if err != nil {
		return err
	}
	m.printOnce = true
	return c.Print(out, append([]string{m.header(), ""}, m.overview()...)...)
}

// Run runs the interactive interface until the user quits or ctx ends. If a problem page is open at
// that time, Run prints the problem, so that its command stays visible.
func Run(ctx context.Context, c Config, in io.Reader, out io.Writer, environ []string) error {
	m, err := newModel(ctx, c)
	if err != nil {
		return err
	}
	profile := colorprofile.ASCII
	if c.Colour {
		profile = colorprofile.ANSI
	}
	program := tea.NewProgram(m, tea.WithInput(in), tea.WithOutput(out), tea.WithEnvironment(environ),
		tea.WithWindowSize(m.Width, m.Height), tea.WithColorProfile(profile), tea.WithFilter(m.delayResize),
		tea.WithoutSignalHandler())
	defer context.AfterFunc(ctx, program.Quit)()
	io.WriteString(out, bidiOff) // program.Run reports a failing output
	_, err = program.Run()
	io.WriteString(out, bidiOn)
	m.cancel()
	if p := m.selectedProblem(); err == nil && p != nil {
		return m.Print(out, m.Describe(p, m.status.Time)...)
	}
	return err
}

// delayResize is a message filter that withholds a new size from the renderer until it has been
// stable for resizeDelay.
func (m *model) delayResize(_ tea.Model, msg tea.Msg) tea.Msg {
	switch msg := msg.(type) {
	case tea.WindowSizeMsg:
		if m.resizeSeq > 0 || msg.Width != m.Width || msg.Height != m.Height {
			return resizeStartedMsg(msg)
		}
	case resizeSettledMsg:
		if msg.seq == m.resizeSeq {
			return msg.WindowSizeMsg
		}
	}
	return msg
}

func sendAfter(d time.Duration, msg tea.Msg) tea.Cmd {
	return tea.Tick(d, func(time.Time) tea.Msg { return msg })
}

func (m *model) Init() tea.Cmd { return sendAfter(m.interval(), refreshMsg{m.requestSeq}) }

func (m *model) interval() time.Duration {
	if m.unfocused {
		return unfocusedInterval
	}
	return health.EvaluationInterval
}

func (m *model) Update(msg tea.Msg) (_ tea.Model, cmd tea.Cmd) {
	refresh := false
	switch msg := msg.(type) {
	case refreshMsg:
		refresh = msg.seq == m.requestSeq
	case responseMsg:
		if msg.seq == m.requestSeq && !m.paused {
			m.onResponse(msg)
			cmd = sendAfter(m.interval(), refreshMsg{m.requestSeq})
		}
	case resizeStartedMsg:
		m.resizeSeq++
		cmd = sendAfter(resizeDelay, resizeSettledMsg{tea.WindowSizeMsg(msg), m.resizeSeq})
	case tea.WindowSizeMsg:
		m.Width, m.Height = max(msg.Width, 1), max(msg.Height, 1)
	case tea.BlurMsg:
		m.unfocused = true
	case tea.FocusMsg:
		m.unfocused = false
		refresh = true
	case tea.PasteMsg:
		m.onText(msg.Content)
	case tea.KeyPressMsg:
		before := m.request()
		refresh = m.paused // refresh immediately if this key ends the pause
		cmd = m.onKey(msg)
		m.paused = m.paused && m.request() == before
	}
	if m.request() == m.loaded { // otherwise the loaded rows belong to another page
		m.moveCursor(0)
	}
	if !m.paused && (refresh || m.request() != m.requested) {
		cmd = tea.Batch(cmd, m.fetch())
	}
	return m, cmd
}

// request returns the request for the current page. It covers two screens of rows, so most
// scrolling needs no new request.
func (m *model) request() Request {
	r := Request{health.Query{NameSubstring: m.Find, SortBy: m.Sort, Limit: 2 * m.Height}, m.At}
	switch {
	case m.page == shardsPage:
		r.StreamName = m.stream
	case m.page.isPaged():
		r.Offset = m.firstRow - m.firstRow%m.Height
	}
	return r
}

// fetch cancels the request in flight and returns a command that sends a new request.
func (m *model) fetch() tea.Cmd {
	m.cancel()
	ctx, cancel := context.WithCancel(m.ctx)
	seq, request := m.requestSeq+1, m.request()
	m.requestSeq = seq
	m.requested = request
	m.cancel = cancel
	return func() tea.Msg {
		status, history, err := m.Fetch(ctx, request)
		return responseMsg{seq, status, history, err}
	}
}

// onResponse applies the result of a fetch. After an error it keeps the previous status, because a
// broker's last status is the best evidence of why it failed.
func (m *model) onResponse(a responseMsg) {
	if a.err != nil {
		m.fetchError = a.err.Error()
		return
	}
	m.staleRefreshes++
	if m.shouldKeepRows(a.status) {
		mixed := *a.status
		mixed.Streams, mixed.Subscribers = m.status.Streams, m.status.Subscribers
		a.status = &mixed
	} else {
		m.staleRefreshes = 0
	}
	m.status, m.history = a.status, a.history
	m.loaded = m.requested
	m.fetchError = ""
	if !m.status.Historical {
		m.At = time.Time{}
	}
}

// shouldKeepRows reports whether to keep the displayed table rows although next has newer values,
// in order to limit the output rate. A change in the number of problems, streams or subscribers is
// always drawn immediately.
func (m *model) shouldKeepRows(next *health.Status) bool {
	s, rows := m.status, m.rowCount()
	if m.page == overviewPage {
		rows = s.StreamCount
	}
	return m.staleRefreshes*rowsPerRefresh < min(rows, m.visibleRows()) && m.requested == m.loaded && m.fetchError == "" &&
		next.Time.Sub(s.Time) < unfocusedInterval/2 && len(next.Problems) == len(s.Problems) &&
		next.StreamCount == s.StreamCount && next.SubscriberCount == s.SubscriberCount
}

var timeKeys = map[string]time.Duration{
	",": -time.Minute, "left": -time.Minute, ".": time.Minute, "right": time.Minute, "<": -time.Hour, ">": time.Hour,
}

func (m *model) onKey(press tea.KeyPressMsg) tea.Cmd {
	moves := map[string]int{
		"up": -1, "k": -1, "down": 1, "j": 1, "pgup": -m.visibleRows(), "pgdown": m.visibleRows(), "space": m.visibleRows(),
		"home": -m.rowCount(), "end": m.rowCount(),
	}
	switch key := press.String(); {
	case m.editingFind && press.Text != "":
		m.onText(press.Text)
	case m.editingFind && key == "backspace":
		_, last := utf8.DecodeLastRuneInString(m.Find)
		m.Find = m.Find[:len(m.Find)-last]
	case m.editingFind && key == "enter":
		m.editingFind = false
	case key == "q", key == "ctrl+c":
		return tea.Quit
	case key == "ctrl+z":
		return tea.Suspend
	case key == "enter":
		m.openSelected()
	case key == "esc":
		m.goBack()
	case key == "p":
		m.paused = !m.paused
	case key == "n":
		m.At = time.Time{}
	case key == "o":
		m.Sort = health.SortOrders[(slices.Index(health.SortOrders, m.Sort)+1)%len(health.SortOrders)]
		m.firstRow, m.cursor = 0, 0
	case key == "/":
		m.editingFind = true
		if !m.page.isPaged() {
			m.viewState, m.backStack = viewState{page: streamsPage}, nil
		}
	case moves[key] != 0:
		m.cursorVisible = true
		m.moveCursor(moves[key])
	case timeKeys[key] != 0:
		m.At = cmp.Or(m.At, m.status.Time).Add(timeKeys[key])
	case pageKeys[key] != overviewPage:
		m.viewState, m.backStack = viewState{page: pageKeys[key]}, nil
	}
	return nil
}

// onText appends typed or pasted text to the search filter, if the user is editing it.
func (m *model) onText(text string) {
	if m.editingFind && len(m.Find)+len(text) <= maxFindBytes {
		m.Find, m.firstRow, m.cursor = m.Find+text, 0, 0
	}
}

// moveCursor moves the cursor by the given number of rows, or scrolls a page that has no cursor.
// The position is clamped to the existing rows.
func (m *model) moveCursor(by int) {
	length := m.rowCount()
	if m.page.hasCursor() {
		m.cursor = max(min(m.cursor+by, length-1), 0)
		m.firstRow = max(min(m.firstRow, m.cursor, length-m.visibleRows()), m.cursor-m.visibleRows()+1, 0)
	} else {
		m.firstRow = max(min(m.firstRow+by, length-m.visibleRows()), 0)
		m.cursor = m.firstRow
	}
}

// openSelected opens the row under the cursor. A row that summarizes several problems opens the
// problem list.
func (m *model) openSelected() {
	from := m.viewState
	switch rows, i := m.problemRows(), m.cursor-m.loaded.Offset; {
	case m.cursor >= m.rowCount():
		return
	case m.page == overviewPage && len(rows[m.cursor]) == 1:
		m.viewState = viewState{page: problemPage, problem: rows[m.cursor][0]}
	case m.page == overviewPage:
		first := len(slices.Concat(rows[:m.cursor]...))
		m.viewState = viewState{page: problemsPage, firstRow: first, cursor: first, cursorVisible: true}
	case m.page == problemsPage:
		m.viewState = viewState{page: problemPage, problem: m.status.Problems[m.cursor]}
	case m.page == streamsPage && i >= 0 && i < len(m.status.Streams):
		m.viewState = viewState{page: shardsPage, stream: m.status.Streams[i].StreamName}
	default:
		return
	}
	m.backStack = append(m.backStack, from)
}

// goBack handles Esc. It returns to the previous view, or else clears the search filter, or else
// opens the overview.
func (m *model) goBack() {
	switch last := len(m.backStack) - 1; {
	case last >= 0:
		m.viewState, m.backStack = m.backStack[last], m.backStack[:last]
	case m.editingFind || m.Find != "":
		m.editingFind, m.Find = false, ""
	default:
		m.viewState = viewState{}
	}
}
