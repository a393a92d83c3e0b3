//go:build race

package wire

// raceEnabled disables the allocation budgets, which do not hold under the race detector.
const raceEnabled = true
