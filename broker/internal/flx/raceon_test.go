//go:build race

package netio

// raceEnabled disables allocation budgets, because the race detector allocates.
const raceEnabled = true
