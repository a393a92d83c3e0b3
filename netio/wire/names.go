package wire

import "felix/wal/record"

// MaxNameBytes is the maximum length of a name in a message. See record.CheckName.
const MaxNameBytes = record.MaxNameBytes
