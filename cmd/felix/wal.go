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

// Names in a data directory. Those of segments are wal's.
const (
	lanesDir      = "lanes"
	lanePrefix    = "lane-"
	lockFile      = "LOCK"
	segmentSuffix = ".seg"
)

func (a *app) walCommand() *cobra.Command {
	cmd := group("wal", "Look at the log of a data directory, without a broker", a.walInspectCommand(), a.walVerifyCommand(),
		a.walDumpCommand(), group("catalog", "Make a lost catalog anew from the log", a.walCatalogRebuildCommand()))
	cmd.Long = "Wal reads the log in a data directory of felixd, or in one lane of it. Only catalog rebuild changes anything.\n\n" +
		"Inspect and dump may be used beside a running broker; the end of the log is then on the move. Verify wants the\n" +
		"directory for itself, since what a broker is writing looks like damage."
	return cmd
}

// A laneDir is the directory of one lane.
type laneDir struct {
	id   uint64 // by its name, for the order
	path string
}

// findLanes returns the lanes that dir names: all of a data directory, or one that is a lane itself.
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
		return nil, &problem{exitFailure, "the log cannot be read", fmt.Sprintf("%s: %v", dir, deepest(err)), giveData}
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
		return nil, &problem{exitNotFound, "there is no log", fmt.Sprintf("%s has neither lanes nor segments", dir), giveData}
	}
	slices.SortFunc(lanes, func(a, b laneDir) int { return int(a.id) - int(b.id) })
	return lanes, nil
}

// holdLanes locks the lanes against brokers, as far as somebody has ever used them. When a broker has one, holder is its pid, or what
// stands in its place.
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
			continue // nobody could have locked it
		}
		if err := platform.TryLock(f); err != nil {
			pid := make([]byte, 20)
			n, _ := f.Read(pid)
			f.Close()
			release()
			if holder = strings.TrimSpace(string(pid[:n])); holder == "" {
				holder = "unknown"
			}
			return func() {}, holder
		}
		held = append(held, f)
	}
	return release, ""
}

// inUse says on standard error that a broker is at work on what is read.
func (a *app) inUse(lanes []laneDir) {
	release, holder := holdLanes(lanes)
	release()
	if holder != "" {
		fmt.Fprintf(a.stderr, "felix: a broker (pid %s) is using this log; its end is on the move\n", holder)
	}
}

// busy refuses what needs a directory that no broker uses.
func busy(what, holder, dir string) error {
	return &problem{exitConflict, what, fmt.Sprintf("a broker (pid %s) is using %s", holder, dir),
		"the same command when that broker has ended, or on a copy; `felix wal inspect " + quoted(dir) + "` works beside it"}
}

// unreadable makes three lines of what package wal returned.
func unreadable(lane laneDir, err error) error {
	return &problem{exitFailure, "the log cannot be read", fmt.Sprintf("%s: %s", lane.path, strings.TrimPrefix(err.Error(), "wal: ")), "the same command when that is mended, or with a backup of the directory"}
}

// damaged is how a command ends that has found damage and printed it.
func damaged(places int) error {
	return &problem{
		exitFailure, fmt.Sprintf("the log is damaged in %s", count(places, "place")), "they are listed above with what is lost; everything else reads well",
		"restore the files named from a backup, or start the broker: it refuses what is lost and serves the rest",
	}
}

func (a *app) walInspectCommand() *cobra.Command {
	return &cobra.Command{
		Use:         "inspect DIR",
		Short:       "Show segments, shards and damage of a log",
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
		fmt.Fprintf(a.stdout, "lane %d in %s: format %d, %s, %s, last group %d\n", i.Lane, i.Dir, i.Version, count(len(i.Segments), "segment"), count(i.Spares, "spare"), i.Sequence)
		var rows [][]string
		for _, s := range i.Segments {
			state := "open"
			switch {
			case s.Sealed && s.Footer:
				state = "sealed"
			case s.Sealed:
				state = "sealed, no footer"
			}
			used := "-" // of a sealed one that recovery had no need to scan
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
			rows = append(rows, []string{"  " + strconv.FormatUint(s.Shard, 10), strconv.FormatUint(stream, 10), index, s.Offsets, bytesText(s.Bytes), last})
		}
		if len(rows) > 0 {
			if err := printTable(a.stdout, []string{"  SHARD", "STREAM ID", "INDEX", "OFFSETS", "SIZE", "LAST RECORD"}, rows); err != nil {
				return err
			}
		}
		a.printFindings(i.Corruption, i.Warnings, i.DiscardedTail)
	}
	return nil
}

// printFindings prints what an operator should know of a lane.
func (a *app) printFindings(damage []wal.Corruption, notices []string, cut *wal.DiscardedTail) {
	for _, d := range damage {
		fmt.Fprintf(a.stdout, "  damage: %s\n", oneLine(d.String()))
	}
	if cut != nil {
		fmt.Fprintf(a.stdout, "  torn end: %s byte %d; an interrupted write or corruption, which the next start discards\n",
			cut.Segment, cut.Position)
		if cut.SyncedGroups > 0 {
			fmt.Fprintf(a.stdout, "  corruption: %d of the discarded commit groups had been synced\n", cut.SyncedGroups)
		}
	}
	for _, n := range notices {
		fmt.Fprintf(a.stdout, "  notice: %s\n", oneLine(n))
	}
}

func (a *app) walVerifyCommand() *cobra.Command {
	return &cobra.Command{
		Use:         "verify DIR",
		Short:       "Read every byte of a log and report damage",
		Long:        "Verify reads every segment from front to back: headers, groups, batches, footers, and whether the offsets of every shard are\nthere. It needs a directory that no broker uses, keeps brokers out while it reads, changes nothing, and ends with 1 when it\nfinds damage.",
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
					verdict := "no damage"
					if n := len(v.Corruption); n > 0 {
						verdict = count(n, "place") + " damaged"
					}
					fmt.Fprintf(a.stdout, "lane %d in %s: %s, %s, %s, %s read: %s\n", v.Lane, v.Dir,
						count(v.Segments, "segment"), count(v.Groups, "group"), countOf(v.Batches, "batch", "batches"), bytesText(v.Bytes), verdict)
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
		Short:       "Print every batch of a log, in the order in which they were written",
		Example:     "  felix wal dump ./felix-data/lanes/lane-0 --shard 1024 --payloads",
		Args:        withArgs(1, 1, "a directory"),
		Annotations: map[string]string{outputs: "table json"},
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.Shard == 0 && (from != 0 || to != 0) {
				return usage(cmd, "from and to are offsets of one shard, and shard is not given; `felix wal inspect "+quoted(args[0])+"` lists the shards")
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
	flags.Uint64Var(&from, "from", 0, "of that shard, batches from this offset on")
	flags.Uint64Var(&to, "to", 0, "of that shard, batches below this offset (default no end)")
	flags.BoolVar(&o.Payloads, "payloads", false, "print the records, too")
	return cmd
}
