package results

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// A Recorder saves results and CPU profiles.
type Recorder struct {
	File       string // if empty, results are only logged
	ProfileDir string // if empty, no profiles are taken
}

// DefineFlags defines the flags -results, -profiles and -data. The last of them sets TMPDIR, because
// every broker of a benchmark keeps its data in a temporary directory.
func DefineFlags() *Recorder {
	rec := new(Recorder)
	flag.StringVar(&rec.File, "results", "", "`file` to which results are appended, for \"compare report\"")
	flag.StringVar(&rec.ProfileDir, "profiles", "", "`directory` for felix's CPU profile of each of those results")
	flag.Func("data", "`directory` below which the brokers keep their data (default: $TMPDIR)", func(dir string) error {
		dir, err := filepath.Abs(dir)
		if err != nil {
			return err
		}
		return errors.Join(os.MkdirAll(dir, 0o755), os.Setenv("TMPDIR", dir))
	})
	return rec
}

// Append logs a result and saves it, with the machine and the commit of the working directory.
func (rec *Recorder) Append(r *scenario.Run, result Result) {
	r.Logf("%s", result.summary())
	if rec.File == "" {
		return
	}
	result.Commit = Commit()
	result.Machine = load.ThisMachine()
	file, err := os.OpenFile(rec.File, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	r.Must(err)
	r.Must(errors.Join(json.NewEncoder(file).Encode(result), file.Close()))
}

// Commit describes the commit of the working directory, or returns "unknown".
func Commit() string {
	commit, err := exec.Command("git", "describe", "--always", "--dirty", "--abbrev=12").Output()
	if err != nil {
		return "unknown"
	}
	return strings.TrimSpace(string(commit))
}

// ProfilePath returns the common prefix of the paths of a row's profiles, or "" without -profiles.
func (rec *Recorder) ProfilePath(row string) string {
	if rec.ProfileDir == "" {
		return ""
	}
	return filepath.Join(rec.ProfileDir, strings.NewReplacer("/", "-", " ", "-", ",", "").Replace(row))
}

// SaveProfiles takes a CPU profile of each felix broker, which lasts d but at least one second. Without -profiles, it
// returns at once.
func (rec *Recorder) SaveProfiles(r *scenario.Run, row string, brokers []*load.Process, d time.Duration) {
	if rec.ProfileDir == "" {
		return
	}
	r.Must(os.MkdirAll(rec.ProfileDir, 0o755))
	profile := fmt.Sprint("profile?seconds=", max(int(d.Seconds()), 1))
	var running sync.WaitGroup
	for i, broker := range brokers {
		rest, file := api.NewSocketClient(broker.AdminSocket), rec.ProfilePath(row)+"-"+load.NodeName(i)+".pprof"
		running.Go(func() { r.Must(scenario.SaveProfile(r.Context(), rest, profile, file)) })
	}
	running.Wait()
}
