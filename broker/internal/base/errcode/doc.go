// Package errcode is the registry of the errors that keep their identity between brokers.
//
// If a handler's error wraps a registered error, errors.Is also finds that error on the calling broker. Any other error
// arrives as its message alone. An error that describes the responding broker, such as its shutdown, must not have a
// code, because the caller could take it for its own.
//
// To add an error, give it the next code in the registry. A build that does not know the code receives a plain error
// with the same message. The codes are part of the peer protocol. The package has no mutable state.
package errcode
