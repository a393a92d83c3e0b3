// Package platform wraps the system calls that differ between Linux, macOS and Windows, so that
// other packages need no build tags for them.
//
//	Linux    runs everything, and is the only platform for production brokers
//	macOS    runs the client, the CLI and a broker for development; compiled but not tested
//	Windows  runs the client and the CLI; the broker compiles, but does not start
//
// A function that the platform cannot provide returns an error that matches errors.ErrUnsupported
// and names the platform. The caller decides whether it can continue without the feature.
//
// # Threading
//
// Every function may be called from any goroutine.
package platform
