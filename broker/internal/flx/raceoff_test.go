//go:build !race

package flx

const raceEnabled = false
