// Package replication has the simulator's scenarios for elections, repair, recovery, slow nodes and links, and
// upgrades.
package replication
