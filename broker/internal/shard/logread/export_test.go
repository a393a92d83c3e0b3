package logread

const (
	MaxIdleReaders = maxIdleReaders
	FetchStepBytes = fetchStepBytes
)

// Waiters returns the waiting parts, oldest first.
func (fs *Fetches) Waiters() (parts []*FetchPart) {
	for p := fs.waiters.Front(); p != nil; p = p.waiterLink.Next() {
		parts = append(parts, p)
	}
	return parts
}

// DecodedBatches returns the number of times that the core's readers have decompressed a batch.
func (s *Scheduler) DecodedBatches() uint64 { return s.decoded.decodeCount.Load() }

// DecodeCacheBytes returns the memory of the core's decoded batches.
func (s *Scheduler) DecodeCacheBytes() int64 {
	s.decoded.mu.Lock()
	defer s.decoded.mu.Unlock()
	return s.decoded.bytes
}
