//go:build race

package flx

// raceEnabled disables allocation budgets, because the race detector allocates.
const raceEnabled = true
