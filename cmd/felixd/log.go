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

// Limits of log rate limiting.
const (
	// maxRepeats is how often the same message is logged per repeatWindow. Further repeats are
	// suppressed, and their count is added to the first line of the next window.
	maxRepeats   = 10
	repeatWindow = 10 * time.Second
	// maxTrackedMessages limits the number of distinct messages that are counted. At the limit, all
	// counts are reset.
	maxTrackedMessages = 1024
)

// newLogger returns a rate-limited logger that writes text if w is a terminal, and JSON otherwise.
func newLogger(w io.Writer, terminal bool, level slog.Leveler) *slog.Logger {
	var handler slog.Handler
	if terminal {
		handler = slog.NewTextHandler(w, &slog.HandlerOptions{Level: level})
	} else {
		handler = slog.NewJSONHandler(w, &slog.HandlerOptions{Level: level})
	}
	limiter := &messageLimiter{windows: map[string]*messageWindow{}}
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
	limiter *messageLimiter // shared with the handlers derived from this one
}

// A messageLimiter counts log messages by their text. It is safe for concurrent use.
type messageLimiter struct {
	mu      sync.Mutex
	windows map[string]*messageWindow
}

// A messageWindow holds the counts of one message in its current repeatWindow.
type messageWindow struct {
	start      time.Time
	logged     int
	suppressed int
}

// allow reports whether a message with the given text may be logged at now. For the first message
// of a window, it also returns the number of repeats suppressed in the previous window.
func (r *messageLimiter) allow(text string, now time.Time) (suppressed int, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	entry := r.windows[text]
	if entry == nil {
		if len(r.windows) >= maxTrackedMessages {
			clear(r.windows)
		}
		entry = &messageWindow{start: now}
		r.windows[text] = entry
	}
	if now.Sub(entry.start) >= repeatWindow {
		suppressed = entry.suppressed
		*entry = messageWindow{start: now}
	}
	if entry.logged == maxRepeats {
		entry.suppressed++
		return 0, false
	}
	entry.logged++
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
