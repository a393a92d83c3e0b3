package platform

import (
	"errors"
	"runtime"
)

// CheckBrokerSupport returns an error that names the platform if a broker cannot run on it. Code
// that starts a broker or opens a data directory calls it first.
func CheckBrokerSupport() error { return checkBrokerSupport(runtime.GOOS) }

func checkBrokerSupport(goos string) error {
	if goos == "linux" || goos == "darwin" {
		return nil
	}
	return unsupportedError("running a broker or accessing its files is not supported on " +
		goos + "; use Linux (for example in WSL or a container), or macOS for development")
}

// Unsupported returns an error that matches errors.ErrUnsupported and reports that the named
// feature is not available on this platform.
func Unsupported(feature string) error {
	return unsupportedError(feature + " is not supported on " + runtime.GOOS)
}

type unsupportedError string

func (e unsupportedError) Error() string        { return string(e) }
func (e unsupportedError) Is(target error) bool { return target == errors.ErrUnsupported }

// ErrLocked is returned by TryLock if the file is already locked.
var ErrLocked = errors.New("file is locked")

// DiskUsage describes the space of a file system. Blocks that are reserved for root count as
// neither used nor free.
type DiskUsage struct {
	UsedBytes int64
	FreeBytes int64 // available to an unprivileged process
}

// TotalBytes returns the capacity of the file system without reserved blocks, as df computes it.
func (d DiskUsage) TotalBytes() int64 { return d.UsedBytes + d.FreeBytes }
