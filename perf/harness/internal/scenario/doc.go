// Package scenario is the library that the programs under perf/harness share. It runs their
// scenarios, builds and starts brokers, and compares measurements.
//
// # Scenarios
//
// A program lists its scenarios and calls [Program.Main]:
//
//	PROGRAM [flags] [SCENARIO...]
//
// An argument selects the scenario of that name, or a whole group: "cluster" selects every
// scenario whose name starts with "cluster/". Without arguments, the program uses its DefaultArgs, or
// else runs all scenarios that are not marked OnlyIfNamed.
//
// The exit code is 0 if no scenario failed, 1 if a scenario failed or the program was
// interrupted, and 2 for a usage error.
//
// A speed target depends on the machine, so it is reported with [Run.MissTarget], apart from the
// checks of correctness. A miss fails the scenario unless [Scenario.KnownMisses] lists the target.
// The program ends with a line "KNOWN MISS: ..." for each such figure and a line "SKIPPED: ..." for
// each scenario that could not run. The scripts in .ci copy these lines to their table of results.
//
// Each scenario runs on its own goroutine and reports through a [Run]. The first SIGINT or SIGTERM
// cancels the running scenarios so that they can stop their brokers and unmount their file
// systems; a second signal terminates the program immediately.
//
// # Brokers
//
// Package load has the launcher for processes, nodes and clusters, because the felix command needs it too. A [Node]
// ties a load.Node to a scenario, and [Run.NewCluster] does the same for a load.Cluster. Only the guides of the faults
// program start felixd by other means, because their commands must run literally.
//
// A scenario also owns its clients ([Run.Dial]), goroutines ([Run.Go]) and other processes ([Run.Spawn]). It ends them
// in the reverse order of their creation, so they end before the brokers that they use.
//
// # Comparisons
//
// [Interleave] runs the sides of a comparison in turns. A program that reports after every round
// uses [Turns] directly. [Median] and [Differ] use golang.org/x/perf/benchmath, like benchstat.
package scenario
