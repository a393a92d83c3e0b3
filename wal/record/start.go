package record

// StartKind selects where reading a shard begins.
type StartKind uint8

const (
	StartDefault  StartKind = 0 // unspecified; the same as StartLatest
	StartLatest   StartKind = 1 // at the next record to be appended
	StartEarliest StartKind = 2 // at the oldest retained record
	StartOffset   StartKind = 3 // at Start.Offset
)

// Start is the position at which reading a shard begins.
type Start struct {
	Kind   StartKind `json:"kind"`
	Offset Offset    `json:"offset"` // used only if Kind is StartOffset
}
