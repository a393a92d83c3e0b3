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
	// unfocusedInterval is the time between two requests while another window has the focus.
	unfocusedInterval = 10 * time.Second
	// resizeDelay is how long a size has to last to be drawn. Dragging a corner sends dozens, each a whole screen.
	resizeDelay = 100 * time.Millisecond
	// rowsPerAnswer is how many rows one answer pays for. A longer table stands for several answers, which keeps a busy
	// screen of 200x60 below 1 KB/s (TestTopBytesASecond).
	rowsPerAnswer = 24
	maxFindBytes  = 256
)

// Mode 8 of ECMA-48. While it is on, a terminal that knows it reverses the figures that follow a right-to-left name.
const bidiOff, bidiOn = "\x1b[8l", "\x1b[8h"

// A Request is what a screen needs of the broker.
type Request struct {
	health.Query
	At time.Time // zero for now
}

// Config says what is shown first, and where.
type Config struct {
	Terminal
	Name       string // of the context; empty for that of the broker
	Find, Sort string // as in health.Query
	At         time.Time
	// Fetch returns a status and the 15 minutes before it.
	Fetch func(context.Context, Request) (*health.Status, *health.Span, error)
}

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

// isPaged reports whether the broker chooses the rows of p.
func (p page) isPaged() bool { return p == streamsPage || p == subscribersPage }

// hasCursor reports whether Enter opens a row of p. Other pages only scroll.
func (p page) hasCursor() bool { return p == overviewPage || p == problemsPage || p == streamsPage }

// A place is a page and a position in it.
type place struct {
	page          page
	first, cursor int               // rows. Invariant: first <= cursor < first+visible
	moved         bool              // the cursor is drawn
	problem       health.Problem    // of problemPage
	stream        health.StreamName // of shardsPage
}

type model struct {
	Config
	place
	trail []place // where Esc leads, the last first; after them to the overview
	once  bool    // the output scrolls, so nothing is cut

	status   *health.Status
	history  *health.Span
	answered Request // by these two
	failure  string  // of the last request
	stood    int     // answers since the one that the streams and subscribers of status are from

	ctx    context.Context
	asked  Request
	turn   int // counts requests; answers and timers of earlier ones are dropped
	cancel context.CancelFunc

	resizes                   int // likewise
	typing, paused, unfocused bool
}

// Messages of the loop.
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

// newModel makes the first request, so that a wrong address or key is an ordinary error and not an empty screen.
func newModel(ctx context.Context, c Config) (m *model, err error) {
	c.Width, c.Height = cmp.Or(c.Width, 80), cmp.Or(c.Height, 24)
	m = &model{Config: c, ctx: ctx, cancel: func() {}}
	m.asked, m.answered = m.request(), m.request()
	m.status, m.history, err = c.Fetch(ctx, m.asked)
	return m, err
}

// Once prints the overview with every problem, and cuts no sentence or name.
func Once(ctx context.Context, c Config, out io.Writer) error {
	m, err := newModel(ctx, c)
	if err != nil {
		return err
	}
	m.once = true
	return c.Print(out, append([]string{m.header(), ""}, m.overview()...)...)
}

// Run has the terminal until the user quits or ctx ends. A problem that is open then stays on the screen.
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
	io.WriteString(out, bidiOff) // Run meets the same error
	_, err = program.Run()
	io.WriteString(out, bidiOn)
	m.cancel()
	if p := m.openProblem(); err == nil && p != nil {
		return m.Print(out, m.Describe(p, m.status.Time)...)
	}
	return err
}

// delayResize keeps a new size from the renderer until it has lasted for resizeDelay.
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
		m.unfocused, refresh = false, true
	case tea.PasteMsg:
		m.onText(msg.Content)
	case tea.KeyPressMsg:
		before := m.request()
		refresh = m.paused // if the key ends the pause
		cmd = m.onKey(msg)
		m.paused = m.paused && m.request() == before
	}
	if m.request() == m.answered { // else the rows are those of another page
		m.move(0)
	}
	if !m.paused && (refresh || m.request() != m.asked) {
		cmd = tea.Batch(cmd, m.fetch())
	}
	return m, cmd
}

// request returns what the page needs. It covers two screens, so that most scrolling asks for nothing.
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

func (m *model) fetch() tea.Cmd {
	m.cancel()
	ctx, cancel := context.WithCancel(m.ctx)
	turn, request := m.turn+1, m.request()
	m.turn, m.asked, m.cancel = turn, request, cancel
	return func() tea.Msg {
		status, history, err := m.Fetch(ctx, request)
		return answer{turn, status, history, err}
	}
}

// onAnswer keeps the last status through a failure: what a broker said before it went away is the best clue.
func (m *model) onAnswer(a answer) {
	if a.err != nil {
		m.failure = a.err.Error()
		return
	}
	if m.stood++; m.rowsStand(a.status) {
		mixed := *a.status
		mixed.Streams, mixed.Subscribers, a.status = m.status.Streams, m.status.Subscribers, &mixed
	} else {
		m.stood = 0
	}
	m.status, m.history, m.answered, m.failure = a.status, a.history, m.asked, ""
	if !m.status.Historical {
		m.At = time.Time{}
	}
}

// rowsStand reports whether the table on the screen is kept although next has newer figures. Whatever else is new about
// it, a problem above all, is drawn at once.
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
		if m.typing = true; !m.page.isPaged() {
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

func (m *model) onText(text string) {
	if m.typing && len(m.Find)+len(text) <= maxFindBytes {
		m.Find, m.first, m.cursor = m.Find+text, 0, 0
	}
}

// move moves the cursor, or scrolls a page without one, within the rows that there are.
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

// open goes to what is under the cursor. A line that stands for several problems leads to their list.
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
