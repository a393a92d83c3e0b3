// Package traffic estimates the bytes that the TCP and UDP sockets of packages tcp and udp have sent and received in
// this process. A broker reports them to its peers, which can then tell a saturated link from a faulty link.
//
// # Threading
//
// All functions are safe for concurrent use. A socket writes the shared counter only once per 32 KiB, so that the cores
// do not contend for it.
package traffic

import "sync/atomic"

const unitBytes = 32 << 10

var units atomic.Uint64

// Count adds to a socket's own counter and to the total.
func Count(counter *atomic.Uint64, addedBytes uint64) {
	totalBytes := counter.Add(addedBytes)
	if completed := totalBytes/unitBytes - (totalBytes-addedBytes)/unitBytes; completed > 0 {
		units.Add(completed)
	}
}

// TotalBytes returns the sum of all counters. It omits up to 32 KiB of each counter.
func TotalBytes() uint64 { return units.Load() * unitBytes }
