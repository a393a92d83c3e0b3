// Package moves has the simulator's scenarios for shard moves, added shards, and the copies that a move leaves.
package moves
