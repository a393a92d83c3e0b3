//go:build race

package udp

// raceEnabled disables allocation checks, because the race detector makes sync.Pool drop objects.
const raceEnabled = true
