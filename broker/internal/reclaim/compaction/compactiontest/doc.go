// Package compactiontest compacts the shards of a shardtest.Broker by key.
package compactiontest
