// Package model declares the plain values that the broker's packages share: the configuration and history of a
// stream, records, the outcomes of requests, storage IDs and the numbers of snapshot slots.
//
// It has no state and performs no I/O. Most of its values are stored in the catalog or the log, or are sent between
// brokers, so their numbers and JSON names are part of those formats.
package model
