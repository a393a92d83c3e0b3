package admin

import (
	"errors"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"felix/affinity/machine"
	"felix/broker/api"
	"felix/broker/health"
)

// Diagnostics provides the diagnostics that `felix doctor` collects in addition to the status.
type Diagnostics struct {
	// CheckMachine runs the host checks on the broker's machine. It waits at most 2 s for the disk.
	CheckMachine func() *machine.Report
	// RecentLog returns the most recent lines of the broker's log. It is nil if the log is not
	// retained.
	RecentLog func() []byte
	// StallDumpDir is the directory in which the files named by health.StallDumpFiles are saved when a
	// watchdog fires.
	StallDumpDir string
}

func (s *Server) registerDiagnosticsRoutes() {
	s.registerRoute("GET /v1/machine", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, s.config.Diagnostics.CheckMachine())
	})
	s.registerRoute("GET /debug/log", s.getRecentLog)
	s.registerRoute("GET /debug/stall", s.getStallDump)
}

func (s *Server) getRecentLog(w http.ResponseWriter, _ *http.Request) {
	if s.config.Diagnostics.RecentLog == nil {
		writeError(w, http.StatusNotFound, api.CodeNotFound,
			"this broker is embedded in another program and keeps no log; see that program's log")
		return
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.Write(s.config.Diagnostics.RecentLog())
}

// getStallDump returns a diagnostic file from the most recent stall, or status 204 if no stall has
// occurred.
func (s *Server) getStallDump(w http.ResponseWriter, r *http.Request) {
	name := r.FormValue("file")
	if !slices.Contains(health.StallDumpFiles(), name) {
		writeInvalid(w, "file is %.40q; give one of %s", name, strings.Join(health.StallDumpFiles(), ", "))
		return
	}
	file, err := os.Open(filepath.Join(s.config.Diagnostics.StallDumpDir, name))
	switch {
	case errors.Is(err, os.ErrNotExist):
		w.WriteHeader(http.StatusNoContent)
	case err != nil:
		writeError(w, http.StatusInternalServerError, api.CodeInternal, err.Error())
	default:
		defer file.Close()
		w.Header().Set("Content-Type", "application/octet-stream")
		io.Copy(w, file)
	}
}
