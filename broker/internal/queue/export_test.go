package queue

// ReadDeadRecordOffCore reads from the local log, even if the shard has moved.
var ReadDeadRecordOffCore = readDeadRecordOffCore
