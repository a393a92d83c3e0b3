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
	rowsPerAnswer = 24
	maxFindBytes  = 256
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
	Fetch func(context.Context, Request) (*health.Status, *health.Span, error)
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
	figuresPage
	helpPage
)

var pageKeys = map[string]page{
	"a": problemsPage, "s": streamsPage, "c": subscribersPage, "b": brokersPage, "f": figuresPage, "?": helpPage,
}

// isPaged reports whether the broker paginates the rows of p.
func (p page) isPaged() bool { return p == streamsPage || p == subscribersPage }

// hasCursor reports whether Enter opens a row of p. Other pages only scroll.
func (p page) hasCursor() bool { return p == overviewPage || p == problemsPage || p == streamsPage }

// A viewState is a page and the scroll position within it.
type place struct {
	page          page
	first, cursor int               // row indexes; firstRow <= cursor < firstRow+visibleRows()
	moved         bool              // set once the user has moved the cursor
	problem       health.Problem    // the problem shown on problemPage
	stream        health.StreamName // the stream shown on shardsPage
}

// model is the Bubble Tea model. It holds all state of the user interface.
type model struct {
	Config
	place
	trail []place // views that Esc returns to; when empty, Esc opens the overview
	once  bool    // print once instead of filling the screen, so nothing is truncated

	status   *health.Status
	history  *health.Span
	answered Request // the request that returned status and history
	failure  string  // error text of the last request, or ""
	stood    int     // responses since the stream and subscriber rows were last updated

	ctx context.Context
	// requested is the most recently sent request.
	asked  Request
	turn   int // number of the latest request; older responses and timers are ignored
	cancel context.CancelFunc

	resizes                   int // number of the latest resize; older resize timers are ignored
	typing, paused, unfocused bool
}

// Messages for the Bubble Tea event loop.
type (
	due    struct{ turn int }
	answer struct {
		turn    int
		status  *health.Status
		history *health.Span
		err     error
	}
	resizing tea.WindowSizeMsg
	resized  struct {
		tea.WindowSizeMsg
		turn int
	}
)

// newModel fetches the initial status, so that a wrong address or key is reported as an error
// instead of an empty screen.
func newModel(ctx context.Context, c Config) (m *model, err error) {
	c.Width, c.Height = cmp.Or(c.Width, 80), cmp.Or(c.Height, 24)
	m = &model{Config: c, ctx: ctx, cancel: func() {}}
	m.asked, m.answered = m.request(), m.request()
	m.status, m.history, err = c.Fetch(ctx, m.asked)
	return m, err
}

// Once prints the overview with all problems, without truncating any text.
func Once(ctx context.Context, c Config, out io.Writer) error {
	m, err := newModel(ctx, c)
	if err != nil {
		return err
	}
	m.once = true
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
	if p := m.openProblem(); err == nil && p != nil {
		return m.Print(out, m.Describe(p, m.status.Time)...)
	}
	return err
}

// delayResize is a message filter that withholds a new size from the renderer until it has been
// stable for resizeDelay.
func (m *model) delayResize(_ tea.Model, msg tea.Msg) tea.Msg {
	switch msg := msg.(type) {
	case tea.WindowSizeMsg:
		if m.resizes > 0 || msg.Width != m.Width || msg.Height != m.Height {
			return resizing(msg)
		}
	case resized:
		if msg.turn == m.resizes {
			return msg.WindowSizeMsg
		}
	}
	return msg
}

func after(d time.Duration, msg tea.Msg) tea.Cmd {
	return tea.Tick(d, func(time.Time) tea.Msg { return msg })
}

func (m *model) Init() tea.Cmd { return after(m.interval(), due{m.turn}) }

func (m *model) interval() time.Duration {
	if m.unfocused {
		return unfocusedInterval
	}
	return health.Interval
}

func (m *model) Update(msg tea.Msg) (_ tea.Model, cmd tea.Cmd) {
	refresh := false
	switch msg := msg.(type) {
	case due:
		refresh = msg.turn == m.turn
	case answer:
		if msg.turn == m.turn && !m.paused {
			m.onAnswer(msg)
			cmd = after(m.interval(), due{m.turn})
		}
	case resizing:
		m.resizes++
		cmd = after(resizeDelay, resized{tea.WindowSizeMsg(msg), m.resizes})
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
	if m.request() == m.answered { // otherwise the loaded rows belong to another page
		m.move(0)
	}
	if !m.paused && (refresh || m.request() != m.asked) {
		cmd = tea.Batch(cmd, m.fetch())
	}
	return m, cmd
}

// request returns the request for the current page. It covers two screens of rows, so most
// scrolling needs no new request.
func (m *model) request() Request {
	r := Request{health.Query{Find: m.Find, Sort: m.Sort, Limit: 2 * m.Height}, m.At}
	switch {
	case m.page == shardsPage:
		r.StreamName = m.stream
	case m.page.isPaged():
		r.Offset = m.first - m.first%m.Height
	}
	return r
}

// fetch cancels the request in flight and returns a command that sends a new request.
func (m *model) fetch() tea.Cmd {
	m.cancel()
	ctx, cancel := context.WithCancel(m.ctx)
	turn, request := m.turn+1, m.request()
	m.turn = turn
	m.asked = request
	m.cancel = cancel
	return func() tea.Msg {
		status, history, err := m.Fetch(ctx, request)
		return answer{turn, status, history, err}
	}
}

// onResponse applies the result of a fetch. After an error it keeps the previous status, because a
// broker's last status is the best evidence of why it failed.
func (m *model) onAnswer(a answer) {
	if a.err != nil {
		m.failure = a.err.Error()
		return
	}
	m.stood++
	if m.rowsStand(a.status) {
		mixed := *a.status
		mixed.Streams, mixed.Subscribers = m.status.Streams, m.status.Subscribers
		a.status = &mixed
	} else {
		m.stood = 0
	}
	m.status, m.history = a.status, a.history
	m.answered = m.asked
	m.failure = ""
	if !m.status.Historical {
		m.At = time.Time{}
	}
}

// shouldKeepRows reports whether to keep the displayed table rows although next has newer values,
// in order to limit the output rate. A change in the number of problems, streams or subscribers is
// always drawn immediately.
func (m *model) rowsStand(next *health.Status) bool {
	s, rows := m.status, m.length()
	if m.page == overviewPage {
		rows = s.StreamCount
	}
	return m.stood*rowsPerAnswer < min(rows, m.visible()) && m.asked == m.answered && m.failure == "" &&
		next.Time.Sub(s.Time) < unfocusedInterval/2 && len(next.Problems) == len(s.Problems) &&
		next.StreamCount == s.StreamCount && next.SubscriberCount == s.SubscriberCount
}

var timeKeys = map[string]time.Duration{
	",": -time.Minute, "left": -time.Minute, ".": time.Minute, "right": time.Minute, "<": -time.Hour, ">": time.Hour,
}

func (m *model) onKey(press tea.KeyPressMsg) tea.Cmd {
	moves := map[string]int{
		"up": -1, "k": -1, "down": 1, "j": 1, "pgup": -m.visible(), "pgdown": m.visible(), "space": m.visible(),
		"home": -m.length(), "end": m.length(),
	}
	switch key := press.String(); {
	case m.typing && press.Text != "":
		m.onText(press.Text)
	case m.typing && key == "backspace":
		_, last := utf8.DecodeLastRuneInString(m.Find)
		m.Find = m.Find[:len(m.Find)-last]
	case m.typing && key == "enter":
		m.typing = false
	case key == "q", key == "ctrl+c":
		return tea.Quit
	case key == "ctrl+z":
		return tea.Suspend
	case key == "enter":
		m.open()
	case key == "esc":
		m.back()
	case key == "p":
		m.paused = !m.paused
	case key == "n":
		m.At = time.Time{}
	case key == "o":
		m.Sort = health.SortOrders[(slices.Index(health.SortOrders, m.Sort)+1)%len(health.SortOrders)]
		m.first, m.cursor = 0, 0
	case key == "/":
		m.typing = true
		if !m.page.isPaged() {
			m.place, m.trail = place{page: streamsPage}, nil
		}
	case moves[key] != 0:
		m.moved = true
		m.move(moves[key])
	case timeKeys[key] != 0:
		m.At = cmp.Or(m.At, m.status.Time).Add(timeKeys[key])
	case pageKeys[key] != overviewPage:
		m.place, m.trail = place{page: pageKeys[key]}, nil
	}
	return nil
}

// onText appends typed or pasted text to the search filter, if the user is editing it.
func (m *model) onText(text string) {
	if m.typing && len(m.Find)+len(text) <= maxFindBytes {
		m.Find, m.first, m.cursor = m.Find+text, 0, 0
	}
}

// moveCursor moves the cursor by the given number of rows, or scrolls a page that has no cursor.
// The position is clamped to the existing rows.
func (m *model) move(by int) {
	length := m.length()
	if m.page.hasCursor() {
		m.cursor = max(min(m.cursor+by, length-1), 0)
		m.first = max(min(m.first, m.cursor, length-m.visible()), m.cursor-m.visible()+1, 0)
	} else {
		m.first = max(min(m.first+by, length-m.visible()), 0)
		m.cursor = m.first
	}
}

// openSelected opens the row under the cursor. A row that summarizes several problems opens the
// problem list.
func (m *model) open() {
	from := m.place
	switch rows, i := m.problemRows(), m.cursor-m.answered.Offset; {
	case m.cursor >= m.length():
		return
	case m.page == overviewPage && len(rows[m.cursor]) == 1:
		m.place = place{page: problemPage, problem: rows[m.cursor][0]}
	case m.page == overviewPage:
		first := len(slices.Concat(rows[:m.cursor]...))
		m.place = place{page: problemsPage, first: first, cursor: first, moved: true}
	case m.page == problemsPage:
		m.place = place{page: problemPage, problem: m.status.Problems[m.cursor]}
	case m.page == streamsPage && i >= 0 && i < len(m.status.Streams):
		m.place = place{page: shardsPage, stream: m.status.Streams[i].StreamName}
	default:
		return
	}
	m.trail = append(m.trail, from)
}

// goBack handles Esc. It returns to the previous view, or else clears the search filter, or else
// opens the overview.
func (m *model) back() {
	switch last := len(m.trail) - 1; {
	case last >= 0:
		m.place, m.trail = m.trail[last], m.trail[:last]
	case m.typing || m.Find != "":
		m.typing, m.Find = false, ""
	default:
		m.place = place{}
	}
}
