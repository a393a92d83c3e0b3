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

// Repeats of a message beyond maxRepeats in repeatWindow are left out and counted. At most maxTrackedMessages messages are
// told apart at a time; when there are more, counting starts afresh.
const (
	maxRepeats         = 10
	repeatWindow       = 10 * time.Second
	maxTrackedMessages = 1024
)

// newLogger writes text for people on a terminal and JSON for machines elsewhere.
func newLogger(w io.Writer, terminal bool, level slog.Leveler) *slog.Logger {
	var handler slog.Handler
	if terminal {
		handler = slog.NewTextHandler(w, &slog.HandlerOptions{Level: level})
	} else {
		handler = slog.NewJSONHandler(w, &slog.HandlerOptions{Level: level})
	}
	return slog.New(&rateLimitHandler{next: handler, limiter: &messageLimiter{windows: map[string]*messageWindow{}}})
}

// isTerminal reports whether f is a terminal.
func isTerminal(f *os.File) bool {
	return term.IsTerminal(f.Fd())
}

// rateLimitHandler passes records on until the same message comes too often.
type rateLimitHandler struct {
	next    slog.Handler
	limiter *messageLimiter // shared with the handlers derived from this one
}

// messageLimiter counts messages by their text.
type messageLimiter struct {
	mu      sync.Mutex
	windows map[string]*messageWindow
}

// messageWindow is one text in its present span.
type messageWindow struct {
	start      time.Time
	logged     int
	suppressed int
}

// allow reports whether a message logged at now goes out, and how many like it were left out before.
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
		record.AddAttrs(slog.Int("left_out", suppressed))
	}
	return h.next.Handle(ctx, record)
}

func (h *rateLimitHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &rateLimitHandler{h.next.WithAttrs(attrs), h.limiter}
}

func (h *rateLimitHandler) WithGroup(name string) slog.Handler {
	return &rateLimitHandler{h.next.WithGroup(name), h.limiter}
}
