package core

import (
	"context"
	"runtime/pprof"
	"strconv"
)

// LabelGoroutine replaces the pprof labels of the calling goroutine with the label "core", whose
// value is id. Goroutines that the caller starts afterwards inherit the label. It allocates, so it
// is meant to be called once per goroutine.
func (id ID) LabelGoroutine() {
	pprof.SetGoroutineLabels(pprof.WithLabels(context.Background(), pprof.Labels("core", strconv.Itoa(int(id)))))
}
