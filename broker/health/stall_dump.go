package health

// StallDumpDir is the subdirectory of the data directory in which felixd saves diagnostics about the
// most recent stall.
const StallDumpDir = "stall"

// StallDumpFiles returns the names of the diagnostic files that felixd saves when a watchdog detects a
// stall. GET /debug/stall?file=NAME returns one of the files.
func StallDumpFiles() []string { return []string{"goroutines.txt", "log", "trace"} }
