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
	"felix/broker/api"
	"felix/broker/health"
	"felix/cmd/felix/top"
)

// A bundle is a support bundle that is being written as a tar archive. Parts that cannot be
// collected are skipped, because bundles are mostly taken from unhealthy brokers.
type bundle struct {
	archive *tar.Writer
	time    time.Time
	err     error // first error from writing the archive

	File    string   `json:"file"`
	Parts   []string `json:"parts"`
	Missing []string `json:"missing"` // skipped parts, each with the reason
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
	return d.print(b, "wrote %s: %s with names and addresses, and no credentials, payloads or record keys\n%s",
		d.bundlePath, pluralize(len(b.Parts), "file"), b.missingText())
}

// writeArchive collects the parts of the bundle and writes them as a gzipped tar archive.
func (d *doctor) writeArchive(ctx context.Context, to io.Writer) (*bundle, error) {
	packed := gzip.NewWriter(to)
	b := &bundle{archive: tar.NewWriter(packed), time: d.Time, File: d.bundlePath, Missing: []string{}}
	var text strings.Builder
	redactRecordKeys(&health.Status{Problems: d.Problems})
	err := top.Terminal{}.Print(&text, d.lines(top.Terminal{})...)
	b.add("doctor.txt", []byte(text.String()), err)
	if d.statusErr == nil {
		b.collectFromBroker(ctx, d.broker)
	} else {
		b.add("data from the running broker", nil, d.statusErr)
		b.collectFromDataDir(d.dataDir)
	}
	b.add("README.txt", fmt.Appendf(nil, bundleReadme, broker.Version(), "\n"+b.missingText()), nil)
	return b, cmp.Or(ctx.Err(), b.err, b.archive.Close(), packed.Close())
}

// missingText returns a line for each part that could not be collected.
func (b *bundle) missingText() (lines string) {
	for _, why := range b.Missing {
		lines += "  missing " + health.Sanitize(why) + "\n"
	}
	return lines
}

// collectFromBroker adds the parts that a running broker serves. It deliberately omits two pprof
// endpoints that could expose secrets: the command line, and goroutine?debug=2, which prints
// function arguments.
func (b *bundle) collectFromBroker(ctx context.Context, c *adminClient) {
	status, err := c.fullStatus(ctx, top.Request{})
	redactRecordKeys(status)
	b.addJSON("status.json", status, err)

	history := func(days int) string { return "/v1/history?from=" + b.time.AddDate(0, 0, -days).Format(time.RFC3339) }
	parts := [][2]string{
		{"series.json", fmt.Sprint(history(1), "&points=", health.MaxPointsPerSeries)},
		{"problems.json", history(30) + "&points=1&series=problems"},
		{"settings.json", "/v1/settings"},
		{"log", "/debug/log"},
		{"metrics.txt", "/metrics"},
		{"goroutines.txt", "/debug/pprof/goroutine?debug=1"},
		{"heap.pprof", "/debug/pprof/heap"},
		{"cpu.pprof", "/debug/pprof/profile?seconds=2"},
	}
	if status.Cluster != "" {
		parts = append(parts, [2]string{"cluster.json", "/v1/cluster"})
	}
	for _, name := range api.StallDumpFiles() {
		parts = append(parts, [2]string{"stall/" + name, "/debug/stall?file=" + name})
	}
	for _, part := range parts {
		var content []byte
		code, err := c.do(ctx, http.MethodGet, part[1], nil, &content)
		if code != http.StatusNoContent {
			b.add(part[0], content, err)
		}
	}
}

// collectFromDataDir adds the history and stall diagnostics from the data directory of a broker
// that does not respond.
func (b *bundle) collectFromDataDir(dir string) {
	history, err := readHistory(dir)
	b.addJSON("series.json", history.QueryRange(b.time.AddDate(0, 0, -1), b.time, health.MaxPointsPerSeries), err)
	b.addJSON("problems.json", history.QueryRange(b.time.AddDate(0, 0, -30), b.time, 1), err)
	if dir == "" {
		return
	}
	for _, name := range api.StallDumpFiles() {
		if content, err := os.ReadFile(filepath.Join(dir, broker.StallDir, name)); !errors.Is(err, os.ErrNotExist) {
			b.add("stall/"+name, content, err)
		}
	}
}

// readHistory reads the health history in a data directory without modifying it. On error it also
// returns an empty history.
func readHistory(dir string) (*health.History, error) {
	if dir == "" {
		return health.OpenHistory(nil, discardWriterAt{}), errors.New("run with --data DIRECTORY on the broker's machine")
	}
	content, err := os.ReadFile(filepath.Join(dir, "meta", "history"))
	return health.OpenHistory(content, discardWriterAt{}), err
}

// discardWriterAt is an io.WriterAt that discards all writes.
type discardWriterAt struct{}

func (discardWriterAt) WriteAt(p []byte, _ int64) (int, error) { return len(p), nil }

func (b *bundle) addJSON(name string, value any, missing error) {
	content, err := json.Marshal(value)
	b.add(name, content, cmp.Or(missing, err))
}

// add writes a part to the archive or, if missing is not nil, records why the part was skipped.
func (b *bundle) add(name string, content []byte, missing error) {
	if missing != nil {
		b.Missing = append(b.Missing, name+": "+missing.Error())
		return
	}
	header := &tar.Header{Name: "felix-bundle/" + name, Size: int64(len(content)), Mode: 0o600, ModTime: b.time}
	b.err = cmp.Or(b.err, b.archive.WriteHeader(header))
	if b.err == nil {
		_, b.err = b.archive.Write(content)
	}
	b.Parts = append(b.Parts, name)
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
