// Package errcode is the registry of the errors that keep their identity between brokers.
//
// If a handler's error wraps a registered error, errors.Is also finds that error on the calling broker. Any other error
// arrives as its message alone. An error that describes the responding broker, such as its shutdown, must not have a
// Result code, because the caller could take it for its own.
//
// To add an error, give it the next Result code in the registry. An earlier build receives it as a plain error. The
// other types of codes belong to methods whose JSON result has its own field for errors. Earlier builds read those
// fields, so they remain, but a new method needs no such field.
//
// All codes are part of the peer protocol, and never change. The package has no mutable state.
package errcode
