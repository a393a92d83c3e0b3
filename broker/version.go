package broker

import (
	"runtime"
	"runtime/debug"
	"sync"

	"felix/broker/internal/catalog"
	"felix/broker/unstable"
)

// release is the felix version. cmd/release overrides it with a linker flag.
var release = "0.1.0-rc.2"

// thisBuild holds the cluster versions of this program.
var thisBuild = unstable.Build()

// Version returns the felix version, the commit if the build recorded it, and the Go version.
func Version() string { return version() }

var version = sync.OnceValue(func() string {
	text := release
	if info, ok := debug.ReadBuildInfo(); ok {
		revision, modified := "", ""
		for _, s := range info.Settings {
			switch {
			case s.Key == "vcs.revision" && len(s.Value) >= 12:
				revision = "+" + s.Value[:12]
			case s.Key == "vcs.modified" && s.Value == "true":
				modified = ".dirty"
			}
		}
		if revision != "" {
			text += revision + modified
		}
	}
	return text + " (" + runtime.Version() + ")"
})

// effectiveBuild returns the build that the broker acts as.
func (c *Config) effectiveBuild() catalog.Build {
	if c.build != nil {
		return *c.build
	}
	return thisBuild
}
