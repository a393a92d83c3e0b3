package broker

import (
	"bytes"
	"log/slog"
	"sync"
)

// A lockedBuffer collects log output. It is safe for concurrent use.
type lockedBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *lockedBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

func (b *lockedBuffer) logger() *slog.Logger { return slog.New(slog.NewTextHandler(b, nil)) }

// faultTexts returns the descriptions of the broker's current faults.
func faultTexts(b *Broker) (texts []string) {
	for _, f := range b.monitor.Faults() {
		texts = append(texts, f.Text)
	}
	return texts
}
