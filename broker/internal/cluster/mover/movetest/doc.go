// Package movetest moves shards in tests that run on the wall clock.
package movetest
