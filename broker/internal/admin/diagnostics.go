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
	"felix/broker/internal/admin/web"
	"felix/broker/rest"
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

func (s *Server) checkMachine(*web.Request, rest.None) (*machine.Report, error) {
	return s.config.Diagnostics.CheckMachine(), nil
}

func (s *Server) getRecentLog(r *web.Request, _ rest.None) (rest.Binary, error) {
	if s.config.Diagnostics.RecentLog == nil {
		return nil, web.NewError(http.StatusNotFound, api.CodeNotFound,
			"this broker is embedded in another program and keeps no log; see that program's log")
	}
	r.Writer.Header().Set("Content-Type", "text/plain; charset=utf-8")
	r.Writer.Write(s.config.Diagnostics.RecentLog())
	return nil, nil
}

// getStallDump returns a diagnostic file from the most recent stall, or status 204 if no stall has
// occurred.
func (s *Server) getStallDump(r *web.Request, _ rest.None) (rest.Binary, error) {
	name := r.FormValue("file")
	if !slices.Contains(health.StallDumpFiles(), name) {
		return nil, web.Invalidf("file is %.40q; give one of %s", name, strings.Join(health.StallDumpFiles(), ", "))
	}
	file, err := os.Open(filepath.Join(s.config.Diagnostics.StallDumpDir, name))
	switch {
	case errors.Is(err, os.ErrNotExist):
		r.Writer.WriteHeader(http.StatusNoContent)
	case err != nil:
		return nil, web.NewError(http.StatusInternalServerError, api.CodeInternal, err.Error())
	default:
		defer file.Close()
		r.Writer.Header().Set("Content-Type", "application/octet-stream")
		io.Copy(r.Writer, file)
	}
	return nil, nil
}
