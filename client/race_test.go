//go:build race

package client

// raceEnabled disables the allocation budgets, because the race detector allocates.
const raceEnabled = true
