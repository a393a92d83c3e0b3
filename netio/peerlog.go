package netio

import (
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"
)

// A LogCause is a kind of problem that a client can cause at will. Each cause has its own rate
// limit in the PeerLog, so that a flood of one kind does not hide the others.
type LogCause uint8

// The causes for PeerLog.Warn.
const (
	LogRejected        LogCause = iota // a connection exceeded a limit
	LogHandshakeFailed                 // the TLS handshake of a TCP connection failed
	LogAuthFailed                      // a stream presented invalid credentials
	LogAuthTimeout                     // a connection did not authenticate in time
	LogBlackHole                       // the large packets of a QUIC connection stopped arriving
	LogMalformedFrame                  // a frame could not be parsed
	LogUnknownFlags                    // a frame had unsupported flags
	LogOversizedFrame                  // a frame exceeded the size limit
	LogSlowFrame                       // the rest of a frame did not arrive in time
	LogUnreadResponses                 // unread responses held memory for too long
	LogUnresponsive                    // a subscriber or consumer stopped responding
	LogRequestRate                     // a connection exceeded its request rate
	LogEvicted                         // a connection was closed to free memory
	LogLostHistory                     // a client has read a history of a stream that the broker has lost
	LogUpgradeRequired                 // a client used a feature too early, and its protocol cannot carry the explanation
	LogShareGroup                      // a Kafka share consumer cannot receive records, and does not report why
	numLogCauses
)

var logMessages = [numLogCauses]string{
	LogRejected:        "netio: connection rejected",
	LogHandshakeFailed: "netio: TLS handshake failed",
	LogAuthFailed:      "netio: client authentication failed",
	LogAuthTimeout:     "netio: closed a connection that did not authenticate in time",
	LogBlackHole:       "netio: closed a QUIC connection whose data made no progress",
	LogMalformedFrame:  "netio: client sent a malformed frame",
	LogUnknownFlags:    "netio: client sent a frame with unsupported flags",
	LogOversizedFrame:  "netio: client sent a frame that is too large",
	LogSlowFrame:       "netio: closed a stream whose frame did not arrive in time",
	LogUnreadResponses: "netio: reset a stream whose client does not read its responses",
	LogUnresponsive:    "netio: disconnected a client that stopped responding",
	LogRequestRate:     "netio: client exceeded the request rate limit",
	LogEvicted:         "netio: closed a connection to free memory",
	LogUpgradeRequired: "netio: client needs a feature of an upgrade that is not finalized",
	LogLostHistory:     "netio: client expects a history of a stream that the broker does not have",
	LogShareGroup:      "netio: a share consumer cannot receive records",
}

const (
	// logInterval is the period to which Limits.LogLinesPerMinute applies.
	logInterval = time.Minute
	// maxLogDetailBytes limits the part of a line that a client can influence. The rest is cut off.
	maxLogDetailBytes = 256
)

// A PeerLog is a rate-limited log for problems that clients cause. Lines beyond the limit are
// counted, and their number is logged after the interval has ended. It is safe for concurrent use.
type PeerLog struct {
	log             *slog.Logger
	now             func() time.Duration
	maxLines        int // per cause and logInterval
	windows         [numLogCauses]logWindow
	suppressedLines atomic.Uint64 // total number of omitted lines
}

// A logWindow counts the lines of one cause in the current interval.
type logWindow struct {
	mu              sync.Mutex // guards all fields
	active          bool       // an interval has begun
	start           time.Duration
	writtenLines    int
	suppressedLines uint64
}

// Warn logs a problem with the client at peer, unless the limit for cause has been reached. It
// formats the arguments only if it writes the line. They may contain text from the client.
func (p *PeerLog) Warn(cause LogCause, peer fmt.Stringer, format string, args ...any) {
	w := &p.windows[cause]
	now := p.now()
	w.mu.Lock()
	previouslySuppressed := w.expire(now)
	if !w.active {
		w.active = true
		w.start = now
	}
	allowed := w.writtenLines < p.maxLines
	if allowed {
		w.writtenLines++
	} else {
		w.suppressedLines++
	}
	w.mu.Unlock()
	p.logSuppressed(cause, previouslySuppressed)
	if !allowed {
		p.suppressedLines.Add(1)
		return
	}
	detail := fmt.Sprintf(format, args...)
	if len(detail) > maxLogDetailBytes {
		detail = detail[:maxLogDetailBytes] + "..."
	}
	p.log.Warn(logMessages[cause], "client", peer.String(), "reason", detail)
}

// Flush logs the number of omitted lines for every interval that has ended. Call it every few
// seconds; otherwise the number appears only before the next line with the same cause.
func (p *PeerLog) Flush() {
	now := p.now()
	for cause := range p.windows {
		w := &p.windows[cause]
		w.mu.Lock()
		suppressed := w.expire(now)
		w.mu.Unlock()
		p.logSuppressed(LogCause(cause), suppressed)
	}
}

// expire resets the window if its interval has ended, and then returns the number of lines that it
// omitted. The caller holds w.mu.
func (w *logWindow) expire(now time.Duration) (suppressed uint64) {
	if !w.active || now-w.start < logInterval {
		return 0
	}
	suppressed = w.suppressedLines
	w.active = false
	w.writtenLines = 0
	w.suppressedLines = 0
	return suppressed
}

func (p *PeerLog) logSuppressed(cause LogCause, lines uint64) {
	if lines > 0 {
		p.log.Warn(logMessages[cause]+": similar lines were suppressed", "lines", lines, "within", logInterval)
	}
}
