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
