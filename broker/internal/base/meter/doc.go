// Package meter measures the publishes to a shard: their volume, their acknowledgement latency and their most
// frequent keys. The cost per publish is three additions and no clock read. No type is safe for concurrent use.
package meter
