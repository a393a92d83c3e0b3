package admin

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"felix/affinity/machine"
	"felix/broker/api"
)

// Doctor is what `felix doctor` asks for beyond the status.
type Doctor struct {
	// CheckMachine checks the broker's machine. It waits 2 s at most for the disk.
	CheckMachine func() *machine.Report
	// RecentLog returns the last lines of the log. Nil means that none are kept.
	RecentLog func() []byte
	// StallDir has StallFiles once a watchdog has fired.
	StallDir string
}

func (s *Server) registerDoctorRoutes() {
	s.handle("GET /v1/machine", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, s.config.Doctor.CheckMachine())
	})
	s.handle("GET /debug/log", s.getRecentLog)
	s.handle("GET /debug/stall", s.getStallFile)
}

func (s *Server) getRecentLog(w http.ResponseWriter, _ *http.Request) {
	if s.config.Doctor.RecentLog == nil {
		writeError(w, http.StatusNotFound, api.CodeNotFound, "this broker is part of another program; read that one's log")
		return
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.Write(s.config.Doctor.RecentLog())
}

// getStallFile answers 204 where there has been no stall.
func (s *Server) getStallFile(w http.ResponseWriter, r *http.Request) {
	name := r.FormValue("file")
	if !slices.Contains(api.StallFiles(), name) {
		writeError(w, http.StatusBadRequest, api.CodeInvalidRequest,
			fmt.Sprintf("file is %.40q; give one of %s", name, strings.Join(api.StallFiles(), ", ")))
		return
	}
	switch file, err := os.Open(filepath.Join(s.config.Doctor.StallDir, name)); {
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
