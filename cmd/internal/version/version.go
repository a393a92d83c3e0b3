package version

import (
	"felix/broker"
	"felix/core/compat"
)

// Text returns the release and, on a second line, the supported cluster versions. It has no final newline.
func Text() string {
	return broker.Version() + "\nsupported cluster versions: " + FormatRange(broker.ClusterVersions())
}

// FormatRange formats a range of cluster versions as the broker's messages do.
func FormatRange(oldest, newest int) string {
	return compat.Range{Min: compat.Version(oldest), Max: compat.Version(newest)}.String()
}
