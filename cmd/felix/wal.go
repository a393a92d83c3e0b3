package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity/platform"
	"felix/broker/api"
	"felix/broker/unstable"
	"felix/netio/kafkabatch"
	"felix/wal"
	"felix/wal/record"
)

// File and directory names in a data directory. segmentSuffix must match package wal.
const (
	lanesDir      = "lanes"
	laneDirPrefix = "lane-"
	lockFile      = "LOCK"
	segmentSuffix = ".seg"
)

func (a *app) walCommand() *cobra.Command {
	cmd := parentCommand("wal", "Inspect the write-ahead log in a data directory, without a broker",
		a.walShowCommand(), a.walVerifyCommand(), a.walDumpCommand(),
		parentCommand("catalog", "Rebuild a lost catalog from the log", a.walCatalogRebuildCommand()))
	cmd.Long = `Read the write-ahead log in a felixd data directory, or in a single lane directory. Only
"catalog rebuild" modifies files.

Show and dump work while a broker is running, although the end of the log may then change. Verify
needs exclusive access, because a write in progress would look like corruption.`
	return cmd
}

// A laneDir is the directory of one lane.
type laneDir struct {
	id   uint64 // parsed from the directory name; used for sorting
	path string
}

// findLanes returns the lane directories in dir, sorted by ID. dir may be a data directory, its
// lanes directory, or a single lane. It rejects a data directory whose version this build does not support.
func findLanes(dir string) ([]laneDir, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	if err := unstable.CheckDataVersion(dir); err != nil {
		return nil, errorWithHint("cannot read the log", err)
	}
	entries, err := os.ReadDir(filepath.Join(dir, lanesDir))
	root := filepath.Join(dir, lanesDir)
	if errors.Is(err, fs.ErrNotExist) {
		entries, err = os.ReadDir(dir)
		root = dir
	}
	if err != nil {
		return nil, &userError{exitFailure, "cannot read the log", fmt.Sprintf("%s: %v", dir, rootCause(err)), hintSpecifyDataDir}
	}
	var lanes []laneDir
	for _, e := range entries {
		if root == dir && strings.HasSuffix(e.Name(), segmentSuffix) {
			return []laneDir{{path: dir}}, nil
		}
		digits, ok := strings.CutPrefix(e.Name(), laneDirPrefix)
		id, err := strconv.ParseUint(digits, 10, 32)
		if ok && err == nil && e.IsDir() {
			lanes = append(lanes, laneDir{id, filepath.Join(root, e.Name())})
		} else if e.Name() == "catalog" && e.IsDir() {
			lanes = append(lanes, laneDir{api.CatalogLane, filepath.Join(root, e.Name())})
		}
	}
	if len(lanes) == 0 {
		return nil, &userError{exitNotFound, "no log was found",
			fmt.Sprintf("%s has neither lanes nor segments", dir), hintSpecifyDataDir}
	}
	slices.SortFunc(lanes, func(a, b laneDir) int { return int(a.id) - int(b.id) })
	return lanes, nil
}

// lockLanes locks every lane that has a lock file, so that no broker can open the lane until
// release is called. If a broker already holds one of the locks, lockLanes locks nothing, and
// holderPID is that broker's process ID or "unknown".
func lockLanes(lanes []laneDir) (release func(), holderPID string) {
	var held []io.Closer
	release = func() {
		for _, lock := range held {
			lock.Close()
		}
	}
	for _, lane := range lanes {
		f, err := os.Open(filepath.Join(lane.path, lockFile))
		if err != nil {
			continue // without a lock file, no broker is using the lane
		}
		lock, err := platform.TryLock(f)
		if err != nil {
			pid := make([]byte, 20)
			n, _ := f.Read(pid)
			f.Close()
			release()
			return func() {}, cmp.Or(strings.TrimSpace(string(pid[:n])), "unknown")
		}
		held = append(held, lock)
	}
	return release, ""
}

// warnIfInUse prints a warning if a running broker is using any of the lanes.
func (a *app) warnIfInUse(lanes []laneDir) {
	release, holder := lockLanes(lanes)
	release()
	if holder != "" {
		fmt.Fprintf(a.stderr, "felix: a broker (pid %s) is using this log, so its end may change\n", holder)
	}
}

// dataDirInUseError returns the error for an operation that needs exclusive access to dir while the
// broker with process ID holderPID is using it.
func dataDirInUseError(summary, holderPID, dir string) error {
	return &userError{exitConflict, summary, fmt.Sprintf("a broker (pid %s) is using %s", holderPID, dir),
		"stop the broker or copy the directory first; `felix wal show " + shellQuote(dir) + "` works while it runs"}
}

// unreadableLaneError converts an error from package wal to a *userError.
func unreadableLaneError(lane laneDir, err error) error {
	return &userError{
		exitFailure, "cannot read the log", fmt.Sprintf("%s: %s", lane.path, strings.TrimPrefix(err.Error(), "wal: ")),
		"fix the cause and retry, or use a backup of the directory",
	}
}

// corruptionError returns the final error of a command that has found and listed corrupt regions.
func corruptionError(regions int) error {
	return &userError{
		exitFailure, fmt.Sprintf("the log has %s", pluralize(regions, "corrupt region")),
		"the regions and the lost records are listed above; the rest of the log is readable",
		"restore the listed files from a backup, or start the broker, which serves all records that are not lost",
	}
}

func (a *app) walShowCommand() *cobra.Command {
	return &cobra.Command{
		Use:         "show DIR",
		Short:       "Show a log's segments, shards and known corruption",
		Example:     "  felix wal show ./felix-data\n  felix wal show ./felix-data/lanes/lane-0 -o json",
		Args:        requireArgCount(1, 1, "a directory"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"},
		RunE: func(_ *cobra.Command, args []string) error {
			lanes, err := findLanes(args[0])
			if err != nil {
				return err
			}
			a.warnIfInUse(lanes)
			found := struct {
				Lanes []*wal.Inspection `json:"lanes"`
			}{}
			regions := 0
			for _, lane := range lanes {
				i, err := wal.Inspect(nil, lane.path)
				if err != nil {
					return unreadableLaneError(lane, err)
				}
				regions += len(i.Corruption)
				found.Lanes = append(found.Lanes, i)
			}
			if a.isStructuredOutput() {
				err = a.printStructured(found)
			} else {
				err = a.printLaneInspections(found.Lanes)
			}
			if err == nil && regions > 0 {
				err = corruptionError(regions)
			}
			return err
		},
	}
}

func (a *app) printLaneInspections(lanes []*wal.Inspection) error {
	for n, i := range lanes {
		if n > 0 {
			fmt.Fprintln(a.stdout)
		}
		fmt.Fprintf(a.stdout, "lane %d in %s: format %d, %s, %s, last commit group %d\n",
			i.Lane, i.Dir, i.FormatVersion, pluralize(len(i.Segments), "segment"),
			pluralize(i.SpareSegmentCount, "spare"), i.LastSequence)
		var rows [][]string
		for _, s := range i.Segments {
			state := "open"
			switch {
			case s.Sealed && s.HasFooter:
				state = "sealed"
			case s.Sealed:
				state = "sealed, no footer"
			}
			used := "-" // unknown for a sealed segment that recovery did not scan
			if s.UsedBytes > 0 {
				used = formatBytes(s.UsedBytes)
			}
			rows = append(rows, []string{"  " + s.Name, formatBytes(s.Bytes), used, state, s.CreatedAt})
		}
		if len(rows) > 0 {
			if err := printTable(a.stdout, []string{"  SEGMENT", "SIZE", "USED", "STATE", "CREATED"}, rows); err != nil {
				return err
			}
		}
		rows = nil
		for _, s := range i.Shards {
			stream, number, side := unstable.LogShard(s.Shard)
			index := strconv.Itoa(int(number))
			if side {
				index += " groups, keys"
			}
			if unstable.LogShardIsCompacted(s.Shard) {
				index += " compacted chunks"
			}
			if move := unstable.LogShardMove(s.Shard); move > 0 {
				index += fmt.Sprintf(" (move %d)", move)
			}
			if stream == 0 && number > 0 {
				index = "lane state"
			}
			last := "-"
			if s.LastTimeMicros > 0 {
				last = time.UnixMicro(s.LastTimeMicros).UTC().Format(time.RFC3339)
			}
			rows = append(rows, []string{
				"  " + strconv.FormatUint(s.Shard, 10), strconv.FormatUint(stream, 10), index,
				s.OffsetsText, formatBytes(s.Bytes), last,
			})
		}
		if len(rows) > 0 {
			head := []string{"  SHARD", "STREAM ID", "INDEX", "OFFSETS", "SIZE", "LAST RECORD"}
			if err := printTable(a.stdout, head, rows); err != nil {
				return err
			}
		}
		a.printLaneFindings(i.Corruption, i.Warnings, i.DiscardedTail)
	}
	return nil
}

// printLaneFindings prints a lane's corrupt regions, torn tail and warnings.
func (a *app) printLaneFindings(corruption []wal.Corruption, warnings []string, tail *wal.DiscardedTail) {
	for _, d := range corruption {
		fmt.Fprintf(a.stdout, "  corruption: %s\n", replaceControlChars(d.String()))
	}
	if tail != nil {
		fmt.Fprintf(a.stdout, "  torn tail: %s byte %d; an interrupted write or corruption, which the next start discards\n",
			tail.Segment, tail.Position)
		if tail.SyncedGroupCount > 0 {
			fmt.Fprintf(a.stdout, "  corruption: %d of the discarded commit groups had been synced\n", tail.SyncedGroupCount)
		}
	}
	for _, n := range warnings {
		fmt.Fprintf(a.stdout, "  warning: %s\n", replaceControlChars(n))
	}
}

func (a *app) walVerifyCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "verify DIR",
		Short: "Read an entire log and report corruption",
		Long: `Read every segment completely. Verify checks headers, commit groups, batches and footers, and that
no shard has missing offsets. It changes nothing, but needs a directory that no broker is using and
locks the directory while it runs. It exits with 1 if it finds corruption.`,
		Args:        requireArgCount(1, 1, "a directory"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"},
		RunE: func(cmd *cobra.Command, args []string) error {
			lanes, err := findLanes(args[0])
			if err != nil {
				return err
			}
			release, holder := lockLanes(lanes)
			defer release()
			if holder != "" {
				return dataDirInUseError("the log was not verified", holder, args[0])
			}
			found := struct {
				Lanes []*wal.Verification `json:"lanes"`
			}{}
			regions := 0
			for _, lane := range lanes {
				if err := cmd.Context().Err(); err != nil {
					return err
				}
				v, err := wal.Verify(nil, lane.path)
				if err != nil {
					return unreadableLaneError(lane, err)
				}
				regions += len(v.Corruption)
				found.Lanes = append(found.Lanes, v)
			}
			if a.isStructuredOutput() {
				if err := a.printStructured(found); err != nil {
					return err
				}
			} else {
				for _, v := range found.Lanes {
					verdict := "no corruption"
					if n := len(v.Corruption); n > 0 {
						verdict = pluralize(n, "corrupt region")
					}
					fmt.Fprintf(a.stdout, "lane %d in %s: %s, %s, %s, %s read: %s\n", v.Lane, v.Dir,
						pluralize(v.SegmentCount, "segment"), pluralize(v.GroupCount, "commit group"),
						pluralizeIrregular(v.BatchCount, "batch", "batches"), formatBytes(v.BytesRead), verdict)
					a.printLaneFindings(v.Corruption, v.Warnings, v.DiscardedTail)
				}
			}
			if regions > 0 {
				return corruptionError(regions)
			}
			return nil
		},
	}
}

func (a *app) walDumpCommand() *cobra.Command {
	o := wal.DumpOptions{Decode: func(b *wal.Batch) ([]byte, error) {
		return kafkabatch.Expand(nil, b.Records, b.DecodedBytes())
	}}
	var from, to uint64
	cmd := &cobra.Command{
		Use:         "dump DIR",
		Short:       "Print every batch in a log, in write order",
		Example:     "  felix wal dump ./felix-data/lanes/lane-0 --shard 1024 --payloads",
		Args:        requireArgCount(1, 1, "a directory"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json"},
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.Shard == 0 && (from != 0 || to != 0) {
				return usageError(cmd,
					"--from and --to require --shard; `felix wal show "+shellQuote(args[0])+"` lists the shards")
			}
			lanes, err := findLanes(args[0])
			if err != nil {
				return err
			}
			a.warnIfInUse(lanes)
			o.From, o.To, o.JSON = record.Offset(from), record.Offset(to), a.outputFormat == "json"
			out := newAutoFlushWriter(a.stdout, func() {})
			defer out.close()
			for _, lane := range lanes {
				if len(lanes) > 1 {
					if o.JSON {
						err = newJSONEncoder(out).Encode(struct {
							Dir string `json:"dir"`
						}{lane.path})
					} else {
						_, err = fmt.Fprintf(out, "%s\n", lane.path)
					}
					if err != nil {
						return err
					}
				}
				if err := wal.Dump(nil, lane.path, out, o); err != nil {
					if isClosedPipe(err) {
						return err
					}
					return unreadableLaneError(lane, err)
				}
			}
			return out.close()
		},
	}
	flags := cmd.Flags()
	flags.Uint64Var(&o.Shard, "shard", 0, "only this shard, by its number in felix wal show")
	flags.Uint64Var(&from, "from", 0, "with --shard: start at this offset")
	flags.Uint64Var(&to, "to", 0, "with --shard: stop before this offset (default: end of the log)")
	flags.BoolVar(&o.IncludePayloads, "payloads", false, "also print the record payloads")
	return cmd
}
