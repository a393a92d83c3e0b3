//go:build nextversion

package unstable

import "felix/broker/internal/catalog"

// The build tag nextversion makes a program imitate the next release, for tests of upgrades.
func init() { thisBuild = catalog.NextBuild() }
