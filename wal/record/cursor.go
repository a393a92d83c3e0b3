package record

// CursorErrorReason is the reason why a read cannot start at the requested offset. The values are sent
// between brokers and must not change.
type CursorErrorReason uint8

const (
	CursorTooOld   CursorErrorReason = 1 // the offset is below the oldest retained record
	CursorInFuture CursorErrorReason = 2 // the offset is beyond the end of the shard
)

// String returns the name of the reason in FLX1 messages.
func (r CursorErrorReason) String() string {
	if r == CursorInFuture {
		return "in_future"
	}
	return "too_old"
}
