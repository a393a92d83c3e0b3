package main

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/harness/internal/stores"
	"felix/perf/load"
)

const defaultSegmentBytes = 64 * miB // the default of the setting segment_bytes

// scaledSegmentBytes shrinks a segment size by -scale, to a whole number of MiB.
func scaledSegmentBytes(n int64) int64 { return max(min(scaled(n), n)/miB, 1) * miB }

// A node runs successive broker processes with one lane on the same data directory.
type node struct {
	*run
	*scenario.Node
	segmentBytes int64
	client       *client.Client // connected to the current process
	store        *stores.Store  // may be nil
}

// newNode returns a node that is not running yet. Its broker is killed when the scenario ends.
func (r *run) newNode(dataDir string, segmentBytes int64) *node {
	n := r.NewNode(load.ProcessConfig{DataDir: dataDir, Args: []string{
		"--core-shards", "1",
		"--segment-bytes", fmt.Sprint(segmentBytes),
		"--max-requests-per-conn-per-sec", "0",
	}})
	return &node{run: r, Node: n, segmentBytes: segmentBytes}
}

// startNode starts a broker with an empty data directory and a segment size that follows -scale.
func (r *run) startNode(args ...string) *node { return r.startNodeWith(nil, args...) }

// start starts the broker and connects the client.
func (n *node) start() {
	n.Start()
	// With one transport stream, batches reach the log in about the order of their publishes.
	n.client = n.Dial(client.Tuning{PublishStreams: 1})
}

// restartCold restarts the broker and evicts its files, so that no record is in memory.
func (n *node) restartCold() {
	n.Stop(syscall.SIGTERM)
	n.start()
	n.awaitIdle()
	n.EvictPageCache()
}

// awaitIdle waits until the broker has stopped reading, so that work which it does in the
// background after a start is not attributed to the next measurement.
func (n *node) awaitIdle() {
	const maxIdleReadBytes = 256 * kiB
	_, idle := n.Poll(0, time.Minute, func() bool {
		before := n.usage()
		n.Sleep(250 * time.Millisecond)
		return n.usage().since(before).readBytes < maxIdleReadBytes
	})
	if !idle {
		n.Fatalf("the broker is still reading a minute after its last request")
	}
}

// cli runs the felix command against this broker, and returns its output.
func (n *node) cli(args ...string) string {
	return n.Output(n.CLICommand(n.Executable("felix"), n.AdminSocket, n.Config.Env, args...))
}

// storedRecords returns the number of records that a stream retains.
func (n *node) storedRecords(s *stream) int64 { return int64(n.contents(s).Records) }

func (n *node) contents(s *stream) *api.StreamContents {
	info := n.Get[api.Stream](api.NamespacePath("default", "default") + "/streams/" + s.name)
	if info.Contents == nil {
		n.Fatalf("the broker did not report the contents of stream %s", s.name)
	}
	return info.Contents
}

// A usage holds the resources that a process has used.
type usage struct {
	readBytes        int64 // rchar
	diskReadBytes    int64 // read_bytes
	diskWrittenBytes int64 // write_bytes
	cpu              time.Duration
}

func (u usage) since(before usage) usage {
	return usage{
		readBytes:        u.readBytes - before.readBytes,
		diskReadBytes:    u.diskReadBytes - before.diskReadBytes,
		diskWrittenBytes: u.diskWrittenBytes - before.diskWrittenBytes,
		cpu:              u.cpu - before.cpu,
	}
}

// coldBytes returns the number by which a cold read is judged.
func (u usage) coldBytes() int64 { return max(u.readBytes, u.diskReadBytes) }

func (u usage) formatReads() string {
	return fmt.Sprintf("%s read, %s from disk", formatBytes(u.readBytes), formatBytes(u.diskReadBytes))
}

// usage returns the resources that the broker has used since it started.
func (n *node) usage() usage {
	return usage{
		readBytes:        n.processField("io", "rchar"),
		diskReadBytes:    n.processField("io", "read_bytes"),
		diskWrittenBytes: n.processField("io", "write_bytes"),
		cpu:              n.CPUTime(n.PID),
	}
}

func (n *node) processField(file, name string) int64 {
	value, err := scenario.ProcessField(n.PID, file, name)
	n.Must(err)
	return value
}

func (r *run) readFile(path string) string {
	content, err := os.ReadFile(path)
	r.Must(err)
	return strings.TrimSpace(string(content))
}

func (r *run) parseInt(text string) int64 {
	value, err := strconv.ParseInt(text, 10, 64)
	r.Must(err)
	return value
}

func (n *node) diskBytes() int64 { return n.DiskBytes(n.Config.DataDir) }

// requireCold ends the scenario if too little of the delivered data came from the disk.
func (n *node) requireCold(used usage, deliveredBytes int64) {
	if used.diskReadBytes < deliveredBytes/2 {
		n.Fatalf("the read of %s was not cold: %s; $TMPDIR must be on a disk",
			formatBytes(deliveredBytes), used.formatReads())
	}
}
