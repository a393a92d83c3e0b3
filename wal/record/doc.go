// Package record defines the types and encodings that the log, the shards and the protocol share:
// records, offsets, start positions, naming rules and the routing of keys to shards.
//
// A sequence of records is encoded as:
//
//	(u32 big-endian length, payload)*
//
// Publish frames, batches in the log and event frames all use this encoding, so a broker stores and
// delivers records without re-encoding them. A payload can start with attributes (attributes.go),
// which are passed through unchanged.
//
// The functions have no shared state, and the payloads that they return point into their input. The
// package imports only the standard library.
//
// Invariant: a count or length read from input is checked against the available bytes before it is
// used, and never determines the size of an allocation.
package record
