package wire

import "felix/wal/record"

// MaxNameBytes and MaxStreamNameBytes are the maximum lengths of the names in a message. See record.CheckName.
const (
	MaxNameBytes       = record.MaxNameBytes
	MaxStreamNameBytes = record.MaxStreamNameBytes
)
