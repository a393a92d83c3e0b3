// Package cleanertest compacts the shards of a shardtest.Broker by key.
package cleanertest
