package main

import (
	"archive/tar"
	"cmp"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"felix/broker"
	"felix/broker/health"
	"felix/broker/rest"
	"felix/cmd/felix/top"
)

// A supportBundle is a tar archive of diagnostics that `felix doctor --bundle` is writing. Files
// that cannot be collected are skipped, because bundles are mostly taken from unhealthy brokers.
type supportBundle struct {
	archive   *tar.Writer
	createdAt time.Time
	writeErr  error // first error from writing the archive

	Path          string   `json:"file"`
	IncludedFiles []string `json:"parts"`
	MissingFiles  []string `json:"missing"` // skipped parts, each with the reason
}

const bundleReadme = `Created by felix doctor --bundle, version %s. Start with doctor.txt.

This bundle contains addresses and the names of streams, clients, hosts and files.
It contains no credentials, payloads or record keys.

*.pprof  go tool pprof FILE
stall/   diagnostics from the last time a watchdog fired; go tool trace stall/trace
%s`

// writeBundle writes a support bundle to the file named by --bundle. Unlike a normal run, it
// succeeds even if the broker has problems.
func (d *doctor) writeBundle(ctx context.Context) error {
	if d.bundlePath == "-" { // useful in containers that have no tar for copying files out
		if isTerminal(d.stdout) {
			return usageError(d.cmd, "--bundle - writes an archive to standard output, which is a terminal; add > FILE")
		}
		_, err := d.writeArchive(ctx, d.stdout)
		return err
	}
	file, err := os.OpenFile(d.bundlePath, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, os.ErrExist) {
		return &userError{exitConflict, "no bundle was written", d.bundlePath + " exists", "choose a different file name"}
	} else if err != nil {
		return err
	}
	b, err := d.writeArchive(ctx, file)
	if err := cmp.Or(err, file.Close()); err != nil {
		os.Remove(d.bundlePath)
		return err
	}
	return d.printDataOrText(b, "wrote %s: %s with names and addresses, and no credentials, payloads or record keys\n%s",
		d.bundlePath, pluralize(len(b.IncludedFiles), "file"), b.formatMissingFiles())
}

// writeArchive collects the parts of the bundle and writes them as a gzipped tar archive.
func (d *doctor) writeArchive(ctx context.Context, to io.Writer) (*supportBundle, error) {
	packed := gzip.NewWriter(to)
	b := &supportBundle{archive: tar.NewWriter(packed), createdAt: d.Time, Path: d.bundlePath, MissingFiles: []string{}}
	var text strings.Builder
	redactRecordKeys(&health.Status{Problems: d.Problems})
	err := top.Terminal{}.Print(&text, d.formatDiagnosis(top.Terminal{})...)
	b.addFile("doctor.txt", []byte(text.String()), err)
	if d.statusErr == nil {
		b.collectFromBroker(ctx, d.brokerAdmin)
	} else {
		b.addFile("data from the running broker", nil, d.statusErr)
		b.collectFromDataDir(d.dataDir)
	}
	b.addFile("README.txt", fmt.Appendf(nil, bundleReadme, broker.Version(), "\n"+b.formatMissingFiles()), nil)
	return b, cmp.Or(ctx.Err(), b.writeErr, b.archive.Close(), packed.Close())
}

// formatMissingFiles returns a line for each part that could not be collected.
func (b *supportBundle) formatMissingFiles() (lines string) {
	for _, why := range b.MissingFiles {
		lines += "  missing " + health.Sanitize(why) + "\n"
	}
	return lines
}

// collectFromBroker adds the parts that a running broker serves. It deliberately omits two pprof
// endpoints that could expose secrets: the command line, and goroutine?debug=2, which prints
// function arguments.
func (b *supportBundle) collectFromBroker(ctx context.Context, c *adminClient) {
	status, err := c.fetchFullStatus(ctx, top.StatusRequest{})
	redactRecordKeys(status)
	b.addJSONFile("status.json", status, err)

	history := func(days int) string {
		return rest.GetHistory.Path() + "?from=" + b.createdAt.AddDate(0, 0, -days).Format(time.RFC3339)
	}
	parts := [][2]string{
		{"series.json", fmt.Sprint(history(1), "&points=", health.MaxPointsPerSeries)},
		{"problems.json", history(30) + "&points=1&series=problems"},
		{"settings.json", rest.ListSettings.Path()},
		{"log", rest.GetLog.Path()},
		{"metrics.txt", rest.GetMetrics.Path()},
		{"goroutines.txt", "/debug/pprof/goroutine?debug=1"},
		{"heap.pprof", "/debug/pprof/heap"},
		{"cpu.pprof", "/debug/pprof/profile?seconds=2"},
	}
	if status.Cluster != "" {
		parts = append(parts, [2]string{"cluster.json", rest.GetCluster.Path()})
	}
	for _, name := range health.StallDumpFiles() {
		parts = append(parts, [2]string{"stall/" + name, rest.GetStallDump.Path() + "?file=" + name})
	}
	for _, part := range parts {
		var content []byte
		code, err := c.do(ctx, http.MethodGet, part[1], nil, &content)
		if code != http.StatusNoContent {
			b.addFile(part[0], content, err)
		}
	}
}

// collectFromDataDir adds the history and stall diagnostics from the data directory of a broker
// that does not respond.
func (b *supportBundle) collectFromDataDir(dir string) {
	history, err := readHealthHistory(dir)
	b.addJSONFile("series.json", history.QueryRange(b.createdAt.AddDate(0, 0, -1), b.createdAt, health.MaxPointsPerSeries), err)
	b.addJSONFile("problems.json", history.QueryRange(b.createdAt.AddDate(0, 0, -30), b.createdAt, 1), err)
	if dir == "" {
		return
	}
	for _, name := range health.StallDumpFiles() {
		if content, err := os.ReadFile(filepath.Join(dir, health.StallDumpDir, name)); !errors.Is(err, os.ErrNotExist) {
			b.addFile("stall/"+name, content, err)
		}
	}
}

// readHealthHistory reads the health history in a data directory without modifying it. On error it
// also returns an empty history.
func readHealthHistory(dir string) (*health.History, error) {
	if dir == "" {
		return health.OpenHistory(nil, discardWriterAt{}), errors.New("run with --data DIRECTORY on the broker's machine")
	}
	content, err := os.ReadFile(filepath.Join(dir, "meta", "history"))
	return health.OpenHistory(content, discardWriterAt{}), err
}

// discardWriterAt is an io.WriterAt that discards all writes.
type discardWriterAt struct{}

func (discardWriterAt) WriteAt(p []byte, _ int64) (int, error) { return len(p), nil }

func (b *supportBundle) addJSONFile(name string, value any, collectErr error) {
	content, err := json.Marshal(value)
	b.addFile(name, content, cmp.Or(collectErr, err))
}

// addFile writes a file to the archive. If collectErr is not nil, it instead records that the
// file is missing, and why.
func (b *supportBundle) addFile(name string, content []byte, collectErr error) {
	if collectErr != nil {
		b.MissingFiles = append(b.MissingFiles, name+": "+collectErr.Error())
		return
	}
	header := &tar.Header{Name: "felix-bundle/" + name, Size: int64(len(content)), Mode: 0o600, ModTime: b.createdAt}
	b.writeErr = cmp.Or(b.writeErr, b.archive.WriteHeader(header))
	if b.writeErr == nil {
		_, b.writeErr = b.archive.Write(content)
	}
	b.IncludedFiles = append(b.IncludedFiles, name)
}

// redactRecordKeys removes all record keys from s. Package health stores them only in these two
// fields.
func redactRecordKeys(s *health.Status) {
	for i := range s.Problems {
		s.Problems[i].HotKeys = nil
	}
	for _, stream := range s.Streams {
		for i := range stream.Shards {
			stream.Shards[i].HotKeys = nil
		}
	}
}
