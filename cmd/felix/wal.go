package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity/platform"
	"felix/broker"
	"felix/broker/api"
	"felix/wal"
	"felix/wal/record"
)

// File and directory names in a data directory. segmentSuffix must match package wal.
const (
	lanesDir      = "lanes"
	lanePrefix    = "lane-"
	lockFile      = "LOCK"
	segmentSuffix = ".seg"
)

func (a *app) walCommand() *cobra.Command {
	cmd := group("wal", "Inspect the write-ahead log in a data directory, without a broker",
		a.walInspectCommand(), a.walVerifyCommand(), a.walDumpCommand(),
		group("catalog", "Rebuild a lost catalog from the log", a.walCatalogRebuildCommand()))
	cmd.Long = `Read the write-ahead log in a felixd data directory, or in a single lane directory. Only
"catalog rebuild" modifies files.

Inspect and dump work while a broker is running, although the end of the log may then change. Verify
needs exclusive access, because a write in progress would look like corruption.`
	return cmd
}

// A laneDir is the directory of one lane.
type laneDir struct {
	id   uint64 // parsed from the directory name; used for sorting
	path string
}

// findLanes returns the lane directories in dir, sorted by ID. dir may be a data directory, its
// lanes directory, or a single lane.
func findLanes(dir string) ([]laneDir, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(filepath.Join(dir, lanesDir))
	root := filepath.Join(dir, lanesDir)
	if errors.Is(err, fs.ErrNotExist) {
		entries, err = os.ReadDir(dir)
		root = dir
	}
	if err != nil {
		return nil, &problem{exitFailure, "cannot read the log", fmt.Sprintf("%s: %v", dir, deepest(err)), giveData}
	}
	var lanes []laneDir
	for _, e := range entries {
		if root == dir && strings.HasSuffix(e.Name(), segmentSuffix) {
			return []laneDir{{path: dir}}, nil
		}
		digits, ok := strings.CutPrefix(e.Name(), lanePrefix)
		id, err := strconv.ParseUint(digits, 10, 32)
		if ok && err == nil && e.IsDir() {
			lanes = append(lanes, laneDir{id, filepath.Join(root, e.Name())})
		} else if e.Name() == "catalog" && e.IsDir() {
			lanes = append(lanes, laneDir{api.CatalogLane, filepath.Join(root, e.Name())})
		}
	}
	if len(lanes) == 0 {
		return nil, &problem{exitNotFound, "no log was found", fmt.Sprintf("%s has neither lanes nor segments", dir), giveData}
	}
	slices.SortFunc(lanes, func(a, b laneDir) int { return int(a.id) - int(b.id) })
	return lanes, nil
}

// lockLanes locks every lane that has a lock file, so that no broker can open it. If a broker
// already holds a lock, lockLanes locks nothing and returns that broker's PID, or "unknown", as
// holder.
func holdLanes(lanes []laneDir) (release func(), holder string) {
	var held []*os.File
	release = func() {
		for _, f := range held {
			f.Close()
		}
	}
	for _, lane := range lanes {
		f, err := os.Open(filepath.Join(lane.path, lockFile))
		if err != nil {
			continue // without a lock file, no broker is using the lane
		}
		if err := platform.TryLock(f); err != nil {
			pid := make([]byte, 20)
			n, _ := f.Read(pid)
			f.Close()
			release()
			holder = strings.TrimSpace(string(pid[:n]))
			if holder == "" {
				holder = "unknown"
			}
			return func() {}, holder
		}
		held = append(held, f)
	}
	return release, ""
}

// warnIfInUse prints a warning if a running broker is using any of the lanes.
func (a *app) inUse(lanes []laneDir) {
	release, holder := holdLanes(lanes)
	release()
	if holder != "" {
		fmt.Fprintf(a.stderr, "felix: a broker (pid %s) is using this log, so its end may change\n", holder)
	}
}

// inUseError reports that an operation needs exclusive access to dir, which the broker with PID
// holder is using.
func busy(what, holder, dir string) error {
	return &problem{exitConflict, what, fmt.Sprintf("a broker (pid %s) is using %s", holder, dir),
		"stop the broker or copy the directory first; `felix wal inspect " + quoted(dir) + "` works while it runs"}
}

// unreadableLaneError converts an error from package wal to a *userError.
func unreadable(lane laneDir, err error) error {
	return &problem{
		exitFailure, "cannot read the log", fmt.Sprintf("%s: %s", lane.path, strings.TrimPrefix(err.Error(), "wal: ")),
		"fix the cause and retry, or use a backup of the directory",
	}
}

// corruptionError returns the final error of a command that has found and listed corrupt regions.
func damaged(places int) error {
	return &problem{
		exitFailure, fmt.Sprintf("the log has %s", count(places, "corrupt region")),
		"the regions and the lost records are listed above; the rest of the log is readable",
		"restore the listed files from a backup, or start the broker, which serves all records that are not lost",
	}
}

func (a *app) walInspectCommand() *cobra.Command {
	return &cobra.Command{
		Use:         "inspect DIR",
		Short:       "Show a log's segments, shards and known corruption",
		Example:     "  felix wal inspect ./felix-data\n  felix wal inspect ./felix-data/lanes/lane-0 -o json",
		Args:        withArgs(1, 1, "a directory"),
		Annotations: map[string]string{outputs: "table json yaml"},
		RunE: func(_ *cobra.Command, args []string) error {
			lanes, err := findLanes(args[0])
			if err != nil {
				return err
			}
			a.inUse(lanes)
			found := struct {
				Lanes []*wal.Inspection `json:"lanes"`
			}{}
			places := 0
			for _, lane := range lanes {
				i, err := wal.Inspect(nil, lane.path)
				if err != nil {
					return unreadable(lane, err)
				}
				places += len(i.Corruption)
				found.Lanes = append(found.Lanes, i)
			}
			if a.asData() {
				err = a.printData(found)
			} else {
				err = a.printInspections(found.Lanes)
			}
			if err == nil && places > 0 {
				err = damaged(places)
			}
			return err
		},
	}
}

func (a *app) printInspections(lanes []*wal.Inspection) error {
	for n, i := range lanes {
		if n > 0 {
			fmt.Fprintln(a.stdout)
		}
		fmt.Fprintf(a.stdout, "lane %d in %s: format %d, %s, %s, last commit group %d\n",
			i.Lane, i.Dir, i.Version, count(len(i.Segments), "segment"), count(i.Spares, "spare"), i.Sequence)
		var rows [][]string
		for _, s := range i.Segments {
			state := "open"
			switch {
			case s.Sealed && s.Footer:
				state = "sealed"
			case s.Sealed:
				state = "sealed, no footer"
			}
			used := "-" // unknown for a sealed segment that recovery did not scan
			if s.UsedBytes > 0 {
				used = bytesText(s.UsedBytes)
			}
			rows = append(rows, []string{"  " + s.Name, bytesText(s.Bytes), used, state, s.Created})
		}
		if len(rows) > 0 {
			if err := printTable(a.stdout, []string{"  SEGMENT", "SIZE", "USED", "STATE", "CREATED"}, rows); err != nil {
				return err
			}
		}
		rows = nil
		for _, s := range i.Shards {
			stream, number, side := broker.LogShard(s.Shard)
			index := strconv.Itoa(int(number))
			if side {
				index += " groups, keys"
			}
			last := "-"
			if s.LastTimeMicros > 0 {
				last = time.UnixMicro(s.LastTimeMicros).UTC().Format(time.RFC3339)
			}
			rows = append(rows, []string{
				"  " + strconv.FormatUint(s.Shard, 10), strconv.FormatUint(stream, 10), index,
				s.Offsets, bytesText(s.Bytes), last,
			})
		}
		if len(rows) > 0 {
			head := []string{"  SHARD", "STREAM ID", "INDEX", "OFFSETS", "SIZE", "LAST RECORD"}
			if err := printTable(a.stdout, head, rows); err != nil {
				return err
			}
		}
		a.printFindings(i.Corruption, i.Warnings, i.DiscardedTail)
	}
	return nil
}

// printFindings prints a lane's corrupt regions, torn tail and warnings.
func (a *app) printFindings(damage []wal.Corruption, notices []string, cut *wal.DiscardedTail) {
	for _, d := range damage {
		fmt.Fprintf(a.stdout, "  corruption: %s\n", oneLine(d.String()))
	}
	if cut != nil {
		fmt.Fprintf(a.stdout, "  torn tail: %s byte %d; an interrupted write or corruption, which the next start discards\n",
			cut.Segment, cut.Position)
		if cut.SyncedGroups > 0 {
			fmt.Fprintf(a.stdout, "  corruption: %d of the discarded commit groups had been synced\n", cut.SyncedGroups)
		}
	}
	for _, n := range notices {
		fmt.Fprintf(a.stdout, "  warning: %s\n", oneLine(n))
	}
}

func (a *app) walVerifyCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "verify DIR",
		Short: "Read an entire log and report corruption",
		Long: `Read every segment completely. Verify checks headers, commit groups, batches and footers, and that
no shard has missing offsets. It changes nothing, but needs a directory that no broker is using and
locks the directory while it runs. It exits with 1 if it finds corruption.`,
		Args:        withArgs(1, 1, "a directory"),
		Annotations: map[string]string{outputs: "table json yaml"},
		RunE: func(cmd *cobra.Command, args []string) error {
			lanes, err := findLanes(args[0])
			if err != nil {
				return err
			}
			release, holder := holdLanes(lanes)
			defer release()
			if holder != "" {
				return busy("the log was not verified", holder, args[0])
			}
			found := struct {
				Lanes []*wal.Verification `json:"lanes"`
			}{}
			places := 0
			for _, lane := range lanes {
				if err := cmd.Context().Err(); err != nil {
					return err
				}
				v, err := wal.Verify(nil, lane.path)
				if err != nil {
					return unreadable(lane, err)
				}
				places += len(v.Corruption)
				found.Lanes = append(found.Lanes, v)
			}
			if a.asData() {
				if err := a.printData(found); err != nil {
					return err
				}
			} else {
				for _, v := range found.Lanes {
					verdict := "no corruption"
					if n := len(v.Corruption); n > 0 {
						verdict = count(n, "corrupt region")
					}
					fmt.Fprintf(a.stdout, "lane %d in %s: %s, %s, %s, %s read: %s\n", v.Lane, v.Dir,
						count(v.Segments, "segment"), count(v.Groups, "commit group"),
						countOf(v.Batches, "batch", "batches"), bytesText(v.Bytes), verdict)
					a.printFindings(v.Corruption, v.Warnings, v.DiscardedTail)
				}
			}
			if places > 0 {
				return damaged(places)
			}
			return nil
		},
	}
}

func (a *app) walDumpCommand() *cobra.Command {
	var o wal.DumpOptions
	var from, to uint64
	cmd := &cobra.Command{
		Use:         "dump DIR",
		Short:       "Print every batch in a log, in write order",
		Example:     "  felix wal dump ./felix-data/lanes/lane-0 --shard 1024 --payloads",
		Args:        withArgs(1, 1, "a directory"),
		Annotations: map[string]string{outputs: "table json"},
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.Shard == 0 && (from != 0 || to != 0) {
				return usage(cmd, "--from and --to require --shard; `felix wal inspect "+quoted(args[0])+"` lists the shards")
			}
			lanes, err := findLanes(args[0])
			if err != nil {
				return err
			}
			a.inUse(lanes)
			o.From, o.To, o.JSON = record.Offset(from), record.Offset(to), a.output == "json"
			out := newLateWriter(a.stdout, func() {})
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
					return unreadable(lane, err)
				}
			}
			return out.close()
		},
	}
	flags := cmd.Flags()
	flags.Uint64Var(&o.Shard, "shard", 0, "only this shard, by its number in felix wal inspect")
	flags.Uint64Var(&from, "from", 0, "with --shard: start at this offset")
	flags.Uint64Var(&to, "to", 0, "with --shard: stop before this offset (default: end of the log)")
	flags.BoolVar(&o.Payloads, "payloads", false, "also print the record payloads")
	return cmd
}
