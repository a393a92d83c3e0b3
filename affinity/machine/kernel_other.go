//go:build !linux

package machine

import "runtime"

// checkKernel warns that the host does not run Linux.
func (e *Inspector) checkKernel() Check {
	return Check{Name: "kernel", Observed: runtime.GOOS, Recommended: "Linux"}.Evaluate(false, "Run production brokers on Linux.")
}
