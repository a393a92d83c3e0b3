package main

import (
	"context"
	"io"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/charmbracelet/x/term"
)

// These constants configure the rate limiting of log messages.
const (
	// maxLogRepeatsPerWindow is how often the same message is logged per logRepeatWindow. Further
	// repeats are suppressed, and their count is added to the first line of the next window.
	maxLogRepeatsPerWindow = 10
	logRepeatWindow        = 10 * time.Second
	// maxTrackedLogMessages limits the number of distinct messages that are counted. At the limit,
	// all counts are reset.
	maxTrackedLogMessages = 1024
)

// newLogger returns a rate-limited logger that writes text if w is a terminal, and JSON otherwise.
func newLogger(w io.Writer, terminal bool, level slog.Leveler) *slog.Logger {
	var handler slog.Handler
	if terminal {
		handler = slog.NewTextHandler(w, &slog.HandlerOptions{Level: level})
	} else {
		handler = slog.NewJSONHandler(w, &slog.HandlerOptions{Level: level})
	}
	limiter := &logRateLimiter{windowByMessage: map[string]*logMessageWindow{}}
	return slog.New(&rateLimitHandler{next: handler, limiter: limiter})
}

// isTerminal reports whether f is a terminal.
func isTerminal(f *os.File) bool {
	return term.IsTerminal(f.Fd())
}

// A rateLimitHandler is a slog.Handler that suppresses messages that repeat too often, and passes
// all others to next.
type rateLimitHandler struct {
	next    slog.Handler
	limiter *logRateLimiter // shared with the handlers derived from this one
}

// A logRateLimiter counts log messages by their text. It is safe for concurrent use.
type logRateLimiter struct {
	mu              sync.Mutex
	windowByMessage map[string]*logMessageWindow
}

// A logMessageWindow holds the counts of one message in its current logRepeatWindow.
type logMessageWindow struct {
	start           time.Time
	loggedCount     int
	suppressedCount int
}

// allow reports whether a message with the given text may be logged at now. For the first message
// of a window, it also returns the number of repeats suppressed in the previous window.
func (r *logRateLimiter) allow(text string, now time.Time) (suppressed int, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	entry := r.windowByMessage[text]
	if entry == nil {
		if len(r.windowByMessage) >= maxTrackedLogMessages {
			clear(r.windowByMessage)
		}
		entry = &logMessageWindow{start: now}
		r.windowByMessage[text] = entry
	}
	if now.Sub(entry.start) >= logRepeatWindow {
		suppressed = entry.suppressedCount
		*entry = logMessageWindow{start: now}
	}
	if entry.loggedCount == maxLogRepeatsPerWindow {
		entry.suppressedCount++
		return 0, false
	}
	entry.loggedCount++
	return suppressed, true
}

func (h *rateLimitHandler) Enabled(ctx context.Context, level slog.Level) bool {
	return h.next.Enabled(ctx, level)
}

func (h *rateLimitHandler) Handle(ctx context.Context, record slog.Record) error {
	suppressed, ok := h.limiter.allow(record.Message, record.Time)
	if !ok {
		return nil
	}
	if suppressed > 0 {
		record = record.Clone()
		record.AddAttrs(slog.Int("suppressed", suppressed))
	}
	return h.next.Handle(ctx, record)
}

func (h *rateLimitHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &rateLimitHandler{h.next.WithAttrs(attrs), h.limiter}
}

func (h *rateLimitHandler) WithGroup(name string) slog.Handler {
	return &rateLimitHandler{h.next.WithGroup(name), h.limiter}
}
