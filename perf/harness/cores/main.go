package main

import (
	"context"
	"flag"
	"log"
	"os"
	"os/signal"
	"regexp"
	"syscall"
	"time"

	"felix/affinity"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

var (
	oldFelixd = scenario.OldFelixdFlags("HEAD")
	newFelixd = flag.String("new-felixd", "", "prebuilt new broker, instead of building the working tree")
	only      = flag.String("only", "",
		"measure only the cells that match this regular expression, such as split/tcp/lone or idle")
	runs     = flag.Int("runs", 10, "measured runs per broker and cell")
	duration = flag.Duration("duration", 200*time.Millisecond, "measured duration of each run")
	warmup   = flag.Duration("warmup", 50*time.Millisecond, "warm-up before each run")
)

// subscribersArg is the argument with which the program runs itself as the subscriber process.
const subscribersArg = "serve-subscribers"

func main() {
	if len(os.Args) == 2 && os.Args[1] == subscribersArg {
		ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
		defer stop()
		if err := load.ServeSubscribers(ctx, os.Stdin, os.Stdout); err != nil {
			log.Fatalf("cores %s: %v", subscribersArg, err)
		}
		return
	}
	os.Exit(scenario.Program{
		Name:        "cores",
		Description: "Cores measures pinned and default mode against an earlier broker.",
		Scenarios:   []scenario.Scenario{{Name: "cells", Summary: "those that -only selects", Run: measureAndPrint}},
	}.Main())
}

// measureAndPrint measures the selected cells. After an error, it prints the cells that are complete.
func measureAndPrint(r *scenario.Run) {
	pattern, err := regexp.Compile(*only)
	r.Must(err)
	if *runs < 1 {
		r.Fatalf("-runs is %d; give at least 1", *runs)
	}
	cpus, err := affinity.AllowedCPUs()
	r.Must(err)
	if len(cpus) < 2 {
		r.Fatalf("only CPU %d is available; run this program with at least two CPUs", cpus[0])
	}
	if *newFelixd == "" {
		*newFelixd = r.Executable("felixd")
	}
	paths := [...]string{oldBroker: oldFelixd(r), newBroker: *newFelixd, pinnedBroker: *newFelixd}
	all := results{machine: load.ThisMachine()}
	defer func() { all.print(os.Stdout) }()
	layout{splitLayout, cpus[:1], cpus[1:2], paths}.measure(r, pattern, &all)
	layout{sharedLayout, cpus, cpus, paths}.measure(r, pattern, &all)
}
