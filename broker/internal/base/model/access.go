package model

// An Access describes a forwarded request to the leader's permission check.
type Access struct {
	Object AccessObject
	Op     uint8  // the cache operation, for AccessKey
	Name   []byte // the key or the group's name
}

// An AccessObject is the part of a stream or cache that a request uses.
type AccessObject uint8

const (
	AccessRecords AccessObject = iota // publishes records
	AccessKey                         // reads or writes a key
	AccessGroup                       // consumes a group
)
