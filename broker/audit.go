package broker

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"felix/broker/internal/catalog"
)

// auditWriteTimeout is how long a write to the audit stream may take before it is reported as a problem.
const auditWriteTimeout = 5 * time.Second

// An auditWriter writes the catalog's pending events to the audit stream.
type auditWriter struct {
	catalog   *catalog.Catalog
	now       func() time.Time
	lastError atomic.Pointer[string] // why the last write failed; nil after a success
}

// run writes every second, and once more when ctx ends. It needs its own goroutine because it waits for the disk.
func (w *auditWriter) run(ctx context.Context) {
	ticker := time.NewTicker(maintenanceInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			w.flush(w.now().Add(time.Minute))
			return
		case <-ticker.C:
			w.flush(w.now())
		}
	}
}

// flush writes the pending events, with the summaries of suppressed events that are due at the given time.
func (w *auditWriter) flush(at time.Time) {
	w.catalog.Audit.SummarizeSuppressedEvents(at)
	ctx, cancel := context.WithTimeout(context.Background(), auditWriteTimeout)
	defer cancel()
	var problem *string
	if err := w.catalog.Audit.Flush(ctx); err != nil {
		problem = new(fmt.Sprintf("recent audit events have not been written to the audit stream yet: %v", err))
	}
	w.lastError.Store(problem)
}
