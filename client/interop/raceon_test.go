//go:build race

package interop

// raceEnabled reports whether the tests, and therefore felixd, are built with the race detector.
const raceEnabled = true
