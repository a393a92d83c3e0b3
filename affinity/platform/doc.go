// Package platform wraps the system calls that differ between Linux, macOS and Windows, so that
// other packages need no build tags for them.
//
//	Linux    runs everything, and is the only platform for production brokers
//	macOS    runs the client, the CLI and a broker for development; compiled but not tested
//	Windows  runs the client and the CLI; the broker compiles, but does not start
//
// On macOS the broker syncs with F_FULLFSYNC and uses one UDP socket per port. It has no io_uring, preallocation, CPU
// pinning, timer slack or host metrics, and cannot tell local accounts apart. On Windows, broker.Start and the commands
// that embed a broker or access its files fail, and clienttest.Run skips the test.
//
// A function that the platform cannot provide returns an error that matches errors.ErrUnsupported
// and names the platform. The caller decides whether it can continue without the feature.
//
// # Threading
//
// Every function may be called from any goroutine.
package platform
