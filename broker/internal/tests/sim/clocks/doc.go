// Package clocks has the simulator's scenarios for leases, TTLs and windows under leader changes and wrong clocks.
package clocks
