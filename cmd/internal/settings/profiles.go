package settings

import "runtime"

// Sampling rates of the contention profiles: one in mutexProfileFraction contended locks, and one
// blocking event per blockProfileRateNanos of waiting.
const (
	mutexProfileFraction  = 100
	blockProfileRateNanos = 10_000
)

// EnableContentionProfiles makes the process record the mutex and block profiles. It implements
// the setting profiling: contention.
func EnableContentionProfiles() {
	runtime.SetMutexProfileFraction(mutexProfileFraction)
	runtime.SetBlockProfileRate(blockProfileRateNanos)
}
