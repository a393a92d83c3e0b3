//go:build nextversion

package broker

// The build tag nextversion makes a program imitate the next release, for tests of upgrades.
func init() {
	release += ".next"
}
